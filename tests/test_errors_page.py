"""The callbacks of docs/errors.md let a node train on after a NaN."""

import math
import re
from pathlib import Path

import pytest
import torch

import gradientmail as gm

PAGE = (Path(__file__).parents[1] / "docs" / "errors.md").read_text("utf-8")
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


def test_mlx():
    mx, nn = pytest.importorskip("mlx.core"), pytest.importorskip("mlx.nn")
    model, optimizer = nn.Linear(4, 1), pytest.importorskip("mlx.optimizers").Adam(0.01)

    def train(factor):
        loss, found = nn.value_and_grad(model, lambda: factor * model(mx.ones(4)).square().sum())()
        optimizer.update(model, found)
        mx.eval(model.parameters(), optimizer.state)
        return loss

    assert math.isfinite(last_loss(MLX, model, optimizer, train))
