"""A script that merges and restarts its adapters, as in ReLoRA, is left to one node."""

from functools import partial

import pytest
import torch
from tests.session.models import QUICK, Events, together
from torch import nn

import gradientmail as gm
from gradientmail.backend.torch.adapters import AdapterWatch
from gradientmail.events import LoopCaution

WAITING = gm.DiLoCo.auto(sync_every=2, sync_warmup=0, fragments=1, overlap_steps=0, quorum_size=1)


class Adapted(nn.Module):
    def __init__(self, *, has_flag=False, dtype=torch.float32):
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Linear(8, 8, bias=False).requires_grad_(False)
        self.down = nn.Linear(8, 2, bias=False)
        self.up = nn.Linear(2, 8, bias=False)
        nn.init.zeros_(self.up.weight)
        self.to(dtype)
        if has_flag:
            self.merged = False

    def whole(self):
        return self.base.weight + self.up.weight @ self.down.weight

    def loss(self):
        return (self.whole() - torch.eye(8)).square().sum()

    def merge(self, sign=1):
        self.base.weight.data += sign * (self.up.weight @ self.down.weight).detach()

    def restart(self):
        self.merge()
        self.down.reset_parameters()
        self.up.weight.data.zero_()


def train(model, session, steps):
    optimizer = torch.optim.SGD([model.down.weight, model.up.weight], 0.05)
    for _ in range(steps):
        optimizer.zero_grad()
        model.loss().backward()
        optimizer.step()
        session.step(samples=1)


def session_of(model, mailbox, name, **options):
    return gm.Session(model, mailbox, algorithm=WAITING, learner_id=name, **QUICK, **options)


def aligned(mailbox, **options):
    gm.align(model := Adapted(**options), mailbox)
    return model


@pytest.fixture
def mailbox():
    return gm.MemoryMailbox()


@pytest.fixture
def train_elder(mailbox):
    """Trains the node that has created the run."""
    with session_of(model := Adapted(), mailbox, "first") as session:
        train(model, session, 2)
        yield partial(train, model, session)


@pytest.mark.one_case
@pytest.mark.parametrize("has_flag", [False, True])
def test_a_newcomer_is_refused_before_it_uploads_a_restart(has_flag, mailbox, train_elder):
    session = session_of(model := Adapted(has_flag=has_flag), mailbox, "second")
    train(model, session, 4)
    train_elder(8)
    before = aligned(mailbox).whole()
    model.restart()
    with pytest.raises(RuntimeError, match="merged its adapters"), session:
        train(model, session, 4)
    assert torch.equal(aligned(mailbox).whole(), before)


@pytest.mark.usefixtures("train_elder")
@pytest.mark.one_case
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_merging_for_an_evaluation_is_no_restart(dtype, mailbox):
    with session_of(model := Adapted(dtype=dtype), mailbox, "second") as session:
        for _ in range(6):
            train(model, session, 1)
            model.merge()
            model.merge(-1)


def test_nor_is_the_rounding_of_a_large_adapter_that_learns_quickly():
    watch = AdapterWatch(model := Adapted(dtype=torch.bfloat16))
    model.base.weight.data *= 0.01
    for _ in range(20):
        nn.init.normal_(model.up.weight)
        assert watch.merged_base() is None
        model.merge()
        model.merge(-1)


@pytest.mark.parametrize("has_flag", [False, True])
def test_a_lone_node_is_warned_and_its_run_holds_the_merged_base(has_flag, mailbox):
    events = Events()
    model = Adapted(has_flag=has_flag)
    with session_of(model, mailbox, "first", callbacks=[events]) as session:
        for _ in range(2):
            train(model, session, 6)
            model.restart()
        train(model, session, 6)
    assert [caution.subject for caution in events.of(LoopCaution)] == ["adapters"]
    assert torch.equal(aligned(mailbox, has_flag=has_flag).whole(), model.whole())


def test_nodes_share_the_job_with_a_run_for_each_stage(tmp_path):
    models = {"a": Adapted(), "b": Adapted()}
    algorithm = gm.DiLoCo.auto(
        total_samples=16, sync_every=2, sync_warmup=0, fragments=1, overlap_steps=0, quorum_size=2
    )
    losses = []

    def work(name):
        model = models[name]
        for stage in range(2):
            address = tmp_path / f"stage{stage}"
            with gm.Session(model, address, algorithm=algorithm, learner_id=name, **QUICK) as run:
                while not run.stopping:
                    train(model, run, 1)
            model.restart()
            if name == "a":
                losses.append(model.loss().item())

    together(lambda: work("a"), lambda: work("b"))
    assert torch.equal(models["a"].whole(), models["b"].whole())
    assert losses[1] < losses[0] < Adapted().loss()
