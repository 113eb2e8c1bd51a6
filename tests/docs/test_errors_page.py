"""The callbacks of docs/errors.md let a node train on after a NaN."""

import math
import re
from pathlib import Path

import pytest
import torch

import gradientmail as gm

PAGE = (Path(__file__).parents[2] / "docs" / "errors.md").read_text("utf-8")
TORCH, MLX = re.findall(r"^```python\n(def reset.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


def last_loss(snippet, model, optimizer, train):
    names = {"gm": gm, "model": model, "optimizer": optimizer}
    exec(snippet, names)
    options = {"algorithm": gm.DiLoCo(sync_every=4, fragments=2, overlap_steps=0)}
    options |= {"callbacks": names["callbacks"], "poll_interval": 0.01}
    with gm.Session(model, gm.MemoryMailbox(), **options) as session:
        for number in range(20):
            loss = train(math.nan if number == 8 else 1.0)
            session.step(samples=1)
    return loss.item()


def test_pytorch():
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters())

    def train(factor):
        optimizer.zero_grad()
        (loss := factor * model(torch.ones(4)).square().sum()).backward()
        optimizer.step()
        return loss

    assert math.isfinite(last_loss(TORCH, model, optimizer, train))


@pytest.mark.parametrize("several", [False, True])
def test_mlx(several):
    mx, nn = pytest.importorskip("mlx.core"), pytest.importorskip("mlx.nn")
    optimizers = pytest.importorskip("mlx.optimizers")
    model, optimizer = nn.Linear(4, 1), optimizers.Adam(0.01)
    if several:
        both = [optimizers.Adam(0.01), optimizer]
        optimizer = optimizers.MultiOptimizer(both, [lambda _, weight: weight.ndim > 1])

    def train(factor):
        loss, found = nn.value_and_grad(model, lambda: factor * model(mx.ones(4)).square().sum())()
        optimizer.update(model, found)
        mx.eval(model.parameters(), optimizer.state)
        return loss

    assert math.isfinite(last_loss(MLX, model, optimizer, train))


@pytest.mark.parametrize("resets", [False, True])
def test_closing_counts_the_steps_that_a_spoiled_optimizer_has_cost(resets):
    model, events = torch.nn.Linear(4, 1), []
    optimizer = torch.optim.Adam(model.parameters())
    names = {"gm": gm, "optimizer": optimizer}
    exec(TORCH, names)
    options = {"algorithm": gm.DiLoCo(4, 2, overlap_steps=0, flush_on_close=True)}
    options |= {"callbacks": [events.append, *names["callbacks"] * resets], "poll_interval": 0.01}
    with gm.Session(model, gm.MemoryMailbox(), **options) as session:
        for number in range(60):
            optimizer.zero_grad()
            ((math.nan if number == 8 else 1) * model(torch.ones(4)).sum()).backward()
            optimizer.step()
            session.step(samples=1)
    dropped = [one for one in events if isinstance(one, gm.events.StepsDropped)]
    assert [one.steps >= 50 for one in dropped] == [True] * (not resets)
