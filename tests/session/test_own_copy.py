"""A script's own copy of the weights must not undo the run that a node has joined."""

from random import Random

import pytest
import torch
from tests.session.models import QUICK
from tests.sizes import full_size
from torch import nn

import gradientmail as gm
from gradientmail.backend.torch.module import ModuleParameters

WAITING = gm.DiLoCo.auto(sync_every=1, sync_warmup=0, fragments=1, overlap_steps=0)
RATE = 0.001
UNDONE = "copy of the weights"


def linear(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Linear(16, 8, bias=False).to(dtype)


def run_at(distance, dtype=torch.float32):
    """Return a run that has moved away from ``linear()``, and its weights."""
    mailbox, model = gm.MemoryMailbox(), linear(dtype)
    with gm.Session(model, mailbox, algorithm=WAITING, **QUICK) as session:
        model.weight.data += distance * torch.randn(8, 16)
        session.step(samples=8)
    return mailbox, model.weight.detach()


def weights_in(mailbox, dtype=torch.float32):
    gm.align(model := linear(dtype), mailbox)
    return model.weight.detach()


def backward(model):
    model.zero_grad()
    model(torch.randn(8, 16).to(model.weight.dtype)).square().mean().backward()


class Masters:
    """A script that keeps float32 weights of its own, and uses them as ``kind`` says."""

    def __init__(self, model, kind="after the step"):
        self.model = model
        self.kind = kind
        self.master = nn.Parameter(model.weight.detach().float().clone())
        self.optimizer = torch.optim.SGD([model.weight if kind == "swapped" else self.master], RATE)

    def step(self):
        weight, master = self.model.weight, self.master
        if self.kind in ("before the pass", "swapped"):
            weight.data.copy_(master)
        backward(self.model)
        master.grad = weight.grad.float()
        if self.kind == "by hand":
            master.data -= RATE * master.grad
        else:
            self.optimizer.step()
        if self.kind == "swapped":
            master.data.copy_(weight)
        elif self.kind != "before the pass":
            weight.data.copy_(master)


@pytest.mark.each_value
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("kind", "distance"),
    [("after the step", 0.002), ("before the pass", 0.002), ("by hand", 0.2), ("swapped", 0.2)],
)
def test_a_step_from_the_discarded_weights_is_refused_and_the_run_stays(kind, distance, dtype):
    mailbox, trained = run_at(distance, dtype)
    script = Masters(linear(dtype), kind)
    session = gm.Session(script.model, mailbox, **QUICK)
    script.step()
    with pytest.raises(ValueError, match=UNDONE), session:
        session.step(samples=8)
    assert torch.equal(weights_in(mailbox, dtype), trained)


def test_it_is_refused_after_steps_that_a_scaler_has_skipped():
    mailbox, _ = run_at(0.2)
    script = Masters(linear())
    with gm.Session(script.model, mailbox, **QUICK) as session:
        for _ in range(3):
            session.step(samples=8)
        script.step()
        with pytest.raises(ValueError, match=UNDONE):
            session.step(samples=8)


def test_a_script_that_catches_the_error_uploads_nothing():
    mailbox, trained = run_at(0.2)
    script = Masters(linear())
    with gm.Session(script.model, mailbox, **QUICK) as session:
        for _ in range(2):
            script.step()
            with pytest.raises(ValueError, match=UNDONE):
                session.step(samples=8)
    assert torch.equal(weights_in(mailbox), trained)


def test_a_loop_with_an_optimizer_is_refused_too():
    mailbox, trained = run_at(0.2)
    script = Masters(linear(), "swapped")
    session = gm.Session(script.model, mailbox, optimizer=script.optimizer, **QUICK)
    assert session.rounds_seen >= 0
    script.step()
    with pytest.raises(ValueError, match=UNDONE), session:
        session.step(samples=8)
    assert torch.equal(weights_in(mailbox), trained)


@pytest.mark.parametrize("remedy", ["optimizer=", "as the model"])
def test_the_remedies_continue_the_run(remedy):
    mailbox, trained = run_at(0.2)
    script = Masters(linear(), "before the pass" if remedy == "as the model" else "after the step")
    if remedy == "as the model":
        masters = nn.ParameterDict({"weight": script.master})
        session = gm.Session(masters, mailbox, **QUICK)
    else:
        session = gm.Session(script.model, mailbox, optimizer=script.optimizer, **QUICK)
    with session:
        assert session.rounds_seen >= 0
        for _ in range(3):
            script.step()
            session.step(samples=8)
    torch.testing.assert_close(weights_in(mailbox), trained, rtol=0, atol=0.01)


def test_follow_copies_turns_the_check_off():
    mailbox, _ = run_at(0.2)
    script = Masters(linear())
    with gm.Session(script.model, mailbox, follow_copies=False, **QUICK) as session:
        script.step()
        session.step(samples=8)
    torch.testing.assert_close(weights_in(mailbox), linear().weight, rtol=0, atol=0.01)


OPTIMIZERS = {
    "SGD": torch.optim.SGD,
    "momentum": lambda weights, rate: torch.optim.SGD(weights, rate, momentum=0.9),
    "AdamW": lambda weights, rate: torch.optim.AdamW(weights, rate, eps=1e-4),
    "Rprop": torch.optim.Rprop,
    "by hand": None,
    "masters": None,
}


class CorrectJob:
    """A small job whose precision, optimizer, data and constraint are drawn from ``seed``."""

    def __init__(self, seed, init=0):
        draw = Random(seed)
        torch.default_generator.manual_seed(seed)
        self.targets = torch.randn(32, 4)
        torch.default_generator.manual_seed(seed + init)
        dtype = draw.choice([torch.float32, torch.bfloat16, torch.float16])
        self.kind = draw.choice(list(OPTIMIZERS))
        is_sparse = self.kind in ("SGD", "by hand") and draw.random() < 0.5
        table = nn.Embedding(32, draw.choice([2, 8]), sparse=is_sparse and dtype == torch.float32)
        self.model = nn.Sequential(table, nn.Linear(table.embedding_dim, 4)).to(dtype)
        self.rate = draw.choice([1e-5, 1e-3, 0.03, 0.3])
        self.rows = draw.choice([1, 3, 32])
        self.constraint = draw.choice([None, None, "clamp", "normalize", "prune"])
        self.weights = list(self.model.parameters())
        self.constrain()
        self.optimizer = None
        if self.kind == "masters":
            self.masters = [nn.Parameter(each.detach().float().clone()) for each in self.weights]
            self.optimizer = torch.optim.SGD(self.masters, self.rate)
        elif self.kind != "by hand":
            self.optimizer = OPTIMIZERS[self.kind](self.weights, self.rate)

    @torch.no_grad()
    def constrain(self):
        table = self.weights[0]
        if self.constraint == "clamp":
            table.clamp_(-0.25, 0.25)
        elif self.constraint == "normalize":
            table /= table.norm(dim=1, keepdim=True)
        elif self.constraint == "prune":
            table[::2] = 0

    def step(self, number):
        self.constrain()
        rows = (torch.arange(self.rows) + number * self.rows) % 32
        self.model.zero_grad()
        (self.model(rows).float() - self.targets[rows]).square().mean().backward()
        if self.kind == "masters":
            for master, weight in zip(self.masters, self.weights, strict=True):
                master.grad = weight.grad.float()
        if self.optimizer is not None:
            self.optimizer.step()
        for index, weight in enumerate(self.weights):
            if self.kind == "masters":
                weight.data.copy_(self.masters[index])
            elif self.kind == "by hand":
                weight.data -= self.rate * weight.grad

    def state(self):
        return {name: values.clone() for name, values in self.model.state_dict().items()}


def join_and_step(seed):
    """Join a run as a new node, a restart, or from a checkpoint that is behind or ahead of it."""
    draw = Random(-seed)
    earlier = CorrectJob(seed)
    at = draw.randint(1, 3)
    states = [earlier.state()]
    for number in range(at + 2):
        earlier.step(number)
        states.append(earlier.state())
    overshoot = draw.choice([1, 1, 1.05])
    held = {name: values * overshoot for name, values in states[at].items()}

    job = CorrectJob(seed, init=draw.choice([0, 1]))
    if (saved := draw.choice([None, None, at - 1, at, at + 1, at + 1, at + 2])) is not None:
        job.model.load_state_dict(states[saved])
        for master, weight in zip(getattr(job, "masters", ()), job.weights, strict=False):
            master.data.copy_(weight)
    parameters = ModuleParameters(job.model)
    is_given = job.kind == "masters" or (job.optimizer is not None and draw.random() < 0.5)
    parameters.add_optimizers([job.optimizer] * is_given, follows_copies=True)
    parameters.apply(held)
    try:
        for number in range(at, at + 2):
            job.step(number)
            parameters.check_step()
    finally:
        parameters.release_model()


@pytest.mark.parametrize("part", [0, *full_size(1, 2, 3)])
def test_no_correct_job_is_refused(part, sized):
    refused = []
    for seed in range(part, sized(80, 2000), 4):
        try:
            join_and_step(seed)
        except ValueError:
            refused.append(seed)
    assert not refused
