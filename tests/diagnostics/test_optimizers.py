"""A node names what its optimizer trains outside the model."""

import pytest
import torch
from tests.session.models import QUICK, Events, net

import gradientmail as gm
from gradientmail.events import ParametersStayLocal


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
