"""An optimizer's copy of the weights follows the global weights, and no NaN stays in it."""

import pytest
import torch
from tests.session.models import QUICK, Events
from torch import nn

import gradientmail as gm
from gradientmail.events import ParametersNotFinite

WAITING = gm.DiLoCo.auto(sync_every=4, sync_warmup=0, fragments=1, overlap_steps=0)
RATE = 0.001


class WithCopy(torch.optim.SGD):
    """Keeps a copy of the weights, and uses it as ``kind`` says."""

    def __init__(self, parameters, kind):
        super().__init__(parameters, lr=RATE)
        self.kind = kind
        self.count = 0
        self.copies = [weight.detach().clone() for weight in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self):
        self.count += 1
        for weight, copy in zip(self.param_groups[0]["params"], self.copies, strict=True):
            if self.kind == "lookahead":
                weight.sub_(RATE * weight.grad)
                if self.count % 3 == 0:
                    weight.copy_(copy.lerp_(weight, 0.5))
            elif self.kind == "schedule-free":
                fast = self.state[weight].setdefault("z", weight.clone())
                weight.lerp_(fast.sub_(RATE * weight.grad), 1 / self.count)
            else:
                weight.copy_(copy.sub_(RATE * weight.grad))


def linear(seed):
    torch.manual_seed(seed)
    return nn.Linear(16, 8)


def train(model, optimizer, mailbox, steps, *, is_given=True, spoiled=None, **options):
    given = {"optimizer": optimizer} if is_given else {}
    with gm.Session(model, mailbox, algorithm=WAITING, **given, **QUICK, **options) as session:
        assert session.rounds_seen >= -1
        for step in range(steps):
            optimizer.zero_grad()
            loss = (model(torch.randn(8, 16)) - 1).square().mean()
            (loss * (torch.nan if step == spoiled else 1)).backward()
            optimizer.step()
            session.step(samples=8)


@pytest.fixture
def mailbox():
    """A run that begins far from the weights of ``linear(1)``."""
    mailbox = gm.MemoryMailbox()
    with gm.Session(linear(0), mailbox, algorithm=WAITING, **QUICK) as session:
        session.step(samples=8)  # a run without a commit would be created anew
    return mailbox


@pytest.mark.parametrize("is_given", [True, False], ids=["optimizer=", "found at its first step"])
@pytest.mark.parametrize("kind", ["lookahead", "schedule-free", "masters"])
def test_a_copy_follows_on_joining(kind, is_given, mailbox):
    model = linear(1)
    train(model, WithCopy(model.parameters(), kind), mailbox, 7, is_given=is_given)
    torch.testing.assert_close(model.weight, linear(0).weight, rtol=0, atol=0.02)


@pytest.mark.parametrize("kind", ["lookahead", "schedule-free", "masters"])
def test_a_copy_follows_another_nodes_progress(kind, mailbox):
    model, other = linear(0), linear(0)
    optimizer = WithCopy(model.parameters(), kind)
    with gm.Session(model, mailbox, optimizer=optimizer, **QUICK) as session:
        for step in range(16):
            if step == 2:
                with gm.Session(other, mailbox, learner_id="other", **QUICK) as visit:
                    other.bias.data += 1
                    visit.step(samples=8)
                moved = other.bias.detach().clone()
            optimizer.zero_grad()
            model(torch.zeros(16)).sum().backward()
            optimizer.step()
            session.step(samples=8)
    assert (moved - linear(0).bias).min() > 0.3
    assert (model.bias - moved).min() > -0.1


def test_a_copy_stays_as_it_is_if_following_is_turned_off(mailbox):
    model = linear(1)
    optimizer = WithCopy(model.parameters(), "masters")
    train(model, optimizer, mailbox, 1, follow_copies=False)
    torch.testing.assert_close(optimizer.copies[0], linear(1).weight, rtol=0, atol=0.02)


class InGroups(torch.optim.SGD):
    """Keeps a running sum in its groups, as Prodigy does."""

    def step(self):
        group = self.param_groups[0]
        group["sum"] = group.get("sum", 0.0) + float(group["params"][0].grad.norm())
        group["params"][0].grad *= 1 + 0 * group["sum"]
        super().step()


class Wrapping(torch.optim.SGD):
    """Keeps its state in another optimizer, as ``ZeroRedundancyOptimizer`` does."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.optim = torch.optim.Adam(self.param_groups[0]["params"])

    def step(self):
        self.optim.step()


class Opaque(torch.Tensor):
    def isfinite(self):
        raise NotImplementedError


class Quantized(torch.optim.SGD):
    """Its state cannot be checked for NaN, like that of torchao's optimizers."""

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            state = self.state[weight]
            state["moment"] = (state.get("moment", 0) + weight.grad).as_subclass(Opaque)
            weight.sub_(RATE * state["moment"].as_subclass(torch.Tensor))


@pytest.mark.parametrize("is_given", [True, False], ids=["optimizer=", "found at its first step"])
@pytest.mark.parametrize("kind", [InGroups, Wrapping, Quantized, "masters"])
def test_one_recovery_from_a_nan_is_enough(kind, is_given, mailbox):
    model = linear(0)
    weights = model.parameters()
    optimizer = WithCopy(weights, kind) if isinstance(kind, str) else kind(weights)
    events = Events()
    train(model, optimizer, mailbox, 20, is_given=is_given, spoiled=5, callbacks=[events])
    assert [event.resets_state for event in events.of(ParametersNotFinite)] == [True]
    torch.testing.assert_close(model.weight, linear(0).weight, rtol=0, atol=0.1)


def test_the_log_claims_no_reset_of_an_unknown_optimizer(mailbox):
    events = Events()
    with gm.Session(model := linear(0), mailbox, callbacks=[events], **QUICK) as session:
        model.weight.data.fill_(torch.nan)
        for _ in range(4):
            session.step(samples=1)
    assert [event.resets_state for event in events.of(ParametersNotFinite)] == [False]
