"""The pages of the manual, their snippets, and what a reader has before a snippet's first line."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [path for path in sorted((ROOT / "docs").glob("*.md")) if not path.is_symlink()]

SETUP = """
import copy
import itertools

import torch
from torch import nn

import gradientmail as gm


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))


def loss_of(model, batch):
    return (model(batch) - batch.sum(1, keepdim=True)).square().mean()


def train(session, batches):
    for batch in batches:
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()
        session.step(samples=len(batch))


model = new_model()
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
loader = [torch.randn(16, 4) for _ in range(60)]
mailbox, nodes = "runs/example", 1
run = gm.DiLoCo(10, 2, overlap_steps=0, total_samples=960)
"""


def snippets(page: str) -> dict[str, list[str]]:
    """The blocks marked ``python`` of a page, by their section. The first section is ``""``."""
    parts = re.split(r"^## (.*)\n", (ROOT / page).read_text("utf-8"), flags=re.MULTILINE)
    pattern = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
    named = zip(["", *parts[1::2]], map(pattern.findall, parts[::2]), strict=True)
    return {heading: blocks for heading, blocks in named if blocks}
