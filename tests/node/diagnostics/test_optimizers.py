"""A node names what its optimizer trains outside the model, or keeps a copy of."""

from functools import partial

import pytest
import torch
from tests.session.models import QUICK, Events, net

import gradientmail as gm
from gradientmail.events import OptimizerKeepsWeights, ParametersStayLocal


@pytest.mark.parametrize(
    ("case", "named"),
    [
        ("in the optimizer", [("one of the shape [3, 5]",)]),
        ("frozen", []),
        ("in another optimizer", []),
        ("in another session", []),
    ],
)
@pytest.mark.one_case
def test_a_trained_head_outside_the_model_is_named(case, named):
    model = net()
    head = torch.nn.Linear(5, 3, bias=False).requires_grad_(case != "frozen")
    groups = [[*model.parameters(), *head.parameters()]]
    if case == "in another optimizer":
        groups = [head.parameters(), model.parameters()]
    optimizers = [torch.optim.SGD(group) for group in groups]
    other = head if case == "in another session" else net()
    events = Events()
    with (
        gm.Session(model, gm.MemoryMailbox(), callbacks=[events], **QUICK) as session,
        gm.Session(other, gm.MemoryMailbox(), **QUICK),
    ):
        for optimizer in 2 * optimizers:
            optimizer.step()
            session.step(samples=1)
    assert [event.tensors for event in events.of(ParametersStayLocal)] == named


class WithCopy(torch.optim.SGD):
    """Keeps a copy of the weights, and uses it as ``kind`` says."""

    def __init__(self, parameters, kind):
        super().__init__(parameters, lr=0.05)
        self.kind = kind
        self.count = 0

    @torch.no_grad()
    def step(self):
        self.count += 1
        for weight in self.param_groups[0]["params"]:
            copy = self.state[weight].setdefault("anything", weight.clone())
            if self.kind == "schedule-free":
                copy -= 0.05 * weight.grad
                weight.lerp_(copy, 1 / self.count)
                continue
            weight.sub_(0.05 * weight.grad)
            if self.kind == "lookahead" and self.count % 6 == 0:
                weight.copy_(copy.lerp_(weight, 0.5))
            elif self.kind == "average":
                copy.lerp_(weight, 0.1)


OPTIMIZERS = {
    "schedule-free": partial(WithCopy, kind="schedule-free"),
    "lookahead": partial(WithCopy, kind="lookahead"),
    "average": partial(WithCopy, kind="average"),
    "initial weights": partial(WithCopy, kind="unused"),
    "adam": partial(torch.optim.Adam, weight_decay=0.1),
}


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_an_optimizer_is_named_if_it_pulls_towards_its_own_copy(kind):
    torch.manual_seed(0)
    model = torch.nn.Linear(16, 8)
    optimizer = OPTIMIZERS[kind](model.parameters())
    events = Events()
    with gm.Session(model, gm.MemoryMailbox(), callbacks=[events]) as session:
        for _ in range(24):
            optimizer.zero_grad()
            (model(torch.randn(8, 16)) - 1).square().mean().backward()
            optimizer.step()
            session.step(samples=8)
    assert len(events.of(OptimizerKeepsWeights)) == (kind in ("schedule-free", "lookahead"))


@pytest.mark.one_case
def test_a_moment_that_happens_to_be_near_a_tiny_weight_is_not_a_copy():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(model.weight, 1.0)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    events = Events()
    with gm.Session(model, gm.MemoryMailbox(), callbacks=[events]) as session:
        for _ in range(24):
            optimizer.zero_grad()
            model(torch.ones(1)).sum().backward()
            optimizer.step()
            session.step(samples=1)
    assert not events.of(OptimizerKeepsWeights)


def test_the_checks_are_not_compiled_with_the_optimizers_step():
    model = torch.nn.Linear(16, 8)
    optimizer = torch.optim.Adam(model.parameters())
    traced = []

    def backend(graph, _):
        traced.extend(node.meta.get("stack_trace") or "" for node in graph.graph.nodes)
        return graph.forward

    step = torch.compile(lambda: optimizer.step(), backend=backend)  # noqa: PLW0108
    with gm.Session(model, gm.MemoryMailbox(), optimizer=optimizer) as session:
        for _ in session.steps(4, samples=8):
            model(torch.randn(8, 16)).sum().backward()
            step()
    assert any("adam.py" in trace for trace in traced)
    assert not any("samples.py" in trace for trace in traced)
