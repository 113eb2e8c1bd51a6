"""What one process of the benchmark trains. This module does not import PyTorch."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

type Result = dict[str, Any]
"""What a process has measured, as JSON."""


class Shape(NamedTuple):
    """The size of a GPT. The width is a multiple of 64."""

    width: int
    layers: int
    vocabulary: int
    context: int


@dataclass(frozen=True, kw_only=True)
class Task:
    """A training job, and one process's part in it."""

    device: str
    shape: Shape
    batch: int
    lr: float
    steps: int = 0
    """The length of the job, in steps of all nodes together."""
    seconds: float = 0
    """How long the nodes of the cost benchmark train, before they leave their job."""
    accumulation: int = 1
    warmup: float = 0.05
    """The share of the steps in which the learning rate rises."""
    seed: int = 0
    tokens: Path | None = None
    """A file from ``corpus.py``. Without one, the tokens are random."""
    weights: Path | None = None
    """A file with the initial weights. Without one, they are random."""
    name: str = "plain"
    nodes: tuple[str, ...] = ()
    """The names of all nodes; empty for the plain script."""
    options: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """Further arguments of ``Session``."""
    uses_numpy: bool = False
    """Whether the session gets ``backend=NumpyBackend()``."""
    cores: tuple[int, ...] = ()
    """The cores that the process is confined to; empty for all."""
