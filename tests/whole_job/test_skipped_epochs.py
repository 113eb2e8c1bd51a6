"""An epoch in which a ``GradScaler`` skips all of a node's steps counts like any other."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from tests.whole_job.oracle import command, is_finished
from torch.utils.data import DataLoader

import gradientmail as gm

BATCHES = 5
EPOCHS = 3

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")


def train(run, name, *, skipped=(), has_scheduler, before_batch=lambda *_: None):
    """Return the epoch of each batch."""
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99) if has_scheduler else None
    scaler = torch.amp.GradScaler("cpu")
    options = {"learner_id": name, "rescue_dir": None, "poll_interval": 0.01}
    seen = []
    with gm.Session(model, run, optimizer=optimizer, scheduler=scheduler, **options) as session:
        loader = session.shard(DataLoader(range(BATCHES), shuffle=True))
        for epoch in session.epochs(EPOCHS):
            for _ in loader:
                seen.append(epoch)
                before_batch(seen)
                loss = model(torch.ones(2)).sum() * (math.inf if epoch in skipped else 1)
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                if scheduler is not None:
                    scheduler.step()
    return seen


@pytest.mark.parametrize("has_scheduler", [False, True])
@pytest.mark.parametrize("skipped", [(0, 1), (2,)], ids=str)
def test_a_lone_node_makes_the_plain_scripts_epochs(skipped, has_scheduler, tmp_path):
    seen = train(tmp_path, "a", skipped=skipped, has_scheduler=has_scheduler)
    assert seen == sorted([*range(EPOCHS)] * BATCHES)
    assert is_finished(tmp_path)
    assert "ends by count" not in command(tmp_path, "status")[1]


@pytest.mark.parametrize("has_scheduler", [False, True])
def test_a_node_whose_last_epoch_is_skipped_stays_until_the_run_is_finished(
    has_scheduler, tmp_path
):
    """The other node holds some examples, and does not move until this one has left."""
    has_begun = threading.Event()
    has_left = threading.Event()

    def stall(_):
        has_begun.set()
        has_left.wait()

    with ThreadPoolExecutor() as pool:
        other = pool.submit(train, tmp_path, "a", has_scheduler=has_scheduler, before_batch=stall)
        try:
            assert has_begun.wait(60)
            train(tmp_path, "b", skipped=(2,), has_scheduler=has_scheduler)
            assert is_finished(tmp_path)
        finally:
            has_left.set()
        other.result()
