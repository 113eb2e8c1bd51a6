"""The stacked models of the quality benchmark, beside the same models trained one by one."""

import copy
import importlib
from pathlib import Path

import torch

ROOT = Path(__file__).parents[2]


def test_stacked_models_train_as_each_does_alone(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    quality = importlib.import_module("pretraining.quality")
    torch.manual_seed(0)
    stacked = [quality.byte_lm.ByteModel(32, 1).double() for _ in range(2)]
    plain = copy.deepcopy(stacked)
    texts = torch.randint(256, (3, 2, 4, 65))
    texts[1, 0] = 7  # a steep gradient, which must not clip that of the other model
    stack = quality.Stack(stacked)
    for text in texts:
        stack.step(text, 0.01)
    for index, model in enumerate(plain):
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, betas=(0.9, 0.99))
        for text in texts[:, index]:
            optimizer.zero_grad()
            model(text).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        torch.testing.assert_close(stacked[index].state_dict(), model.state_dict())
