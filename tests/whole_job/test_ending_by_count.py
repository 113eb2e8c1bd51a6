"""A job that ends by its count of samples says why, in the log and in ``status``."""

import logging

import pytest
import torch
from tests.whole_job.oracle import command, is_finished
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.features.job.holdings import CountReason


def train(run, lengths, max_steps=None):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with gm.Session(model, run, optimizer=optimizer) as session:
        examples = list(range(lengths[0]))
        loader = session.shard(DataLoader(examples))
        for epoch in session.epochs(len(lengths), max_steps=max_steps):
            examples[:] = range(lengths[epoch])
            for _ in loader:
                model(torch.ones(2)).backward()
                optimizer.step()


@pytest.mark.parametrize(
    ("lengths", "max_steps", "reason"),
    [
        ((20, 20), None, None),
        ((20, 20), 30, CountReason.NO_EPOCHS),
        ((20, 12), None, CountReason.UNEVEN_EPOCHS),
    ],
)
def test_the_log_and_status_give_the_reason(lengths, max_steps, reason, tmp_path, caplog):
    caplog.set_level(logging.INFO, "gradientmail")
    train(tmp_path / "run", lengths, max_steps)
    assert is_finished(tmp_path / "run")
    expected = [] if reason is None else [reason.sentence()]
    for lines in caplog.messages, command(tmp_path / "run", "status")[1].splitlines():
        assert [line for line in lines if "ends by count" in line] == expected
