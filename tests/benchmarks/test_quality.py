"""The quality benchmark: its nodes learn from each other."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest
import torch

from gradientmail import DiLoCo

ROOT = Path(__file__).parents[2]


@pytest.fixture
def quality(monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """``benchmarks/quality.py``, as its command imports it, on one thread as its command is."""
    monkeypatch.setattr(sys, "path", [str(ROOT / "benchmarks"), *sys.path])
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield importlib.import_module("pretraining.quality")
    torch.set_num_threads(threads)


@pytest.mark.full_size
def test_both_methods_learn_the_text_of_every_node(
    quality: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    def text(part: int | None) -> torch.Tensor:
        if part is None:
            return torch.cat([text(0), text(1)])
        return (torch.arange(400) % 4 + 4 * (part % 2)).byte()

    monkeypatch.setattr(quality, "text_of", text)
    monkeypatch.setattr(quality, "HELD_OUT", 32)
    assert quality.loss(2, 120, 0, None) < 1
    assert quality.loss(2, 120, 0, DiLoCo.auto()) < 1
