"""The stopwatch's task: an MLP predicts the next byte of Python's standard library."""

import sysconfig
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np

CONTEXT = 16
EMBEDDING = 16
HELD_OUT = 8192
EPOCHS = 2

type Examples = tuple[np.ndarray, np.ndarray]


class Size(NamedTuple):
    """A model and its job."""

    width: int
    depth: int
    batch: int
    steps: int
    rate: float
    seed: int

    @property
    def layers(self) -> list[tuple[int, int]]:
        """The inputs and outputs of each linear layer."""
        return list(pairwise([CONTEXT * EMBEDDING, *[self.width] * self.depth, 256]))


SIZES = {
    "small": Size(width=384, depth=2, batch=128, steps=8000, rate=2e-3, seed=0),
    "large": Size(width=2048, depth=4, batch=384, steps=160, rate=5e-4, seed=0),
}
"""Each takes about a minute on one core."""
HELD_BACK = {
    "small": Size(width=416, depth=3, batch=224, steps=4400, rate=1.2e-3, seed=2),
    "large": Size(width=1152, depth=5, batch=448, steps=360, rate=6e-4, seed=2),
}
"""For the figures in the manual. Tune nothing on these."""
LONG = Size(width=704, depth=3, batch=256, steps=22_000, rate=1e-3, seed=2)
"""It takes about ten minutes, and is held back too."""
LORA = Size(width=0, depth=0, batch=4, steps=50, rate=2e-3, seed=42)
"""The job of ``examples/sft.yaml``, which has its own model."""


def examples(size: Size) -> tuple[Examples, Examples]:
    """Return the training set and the held-out set, each as contexts and their next bytes."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = np.frombuffer(b"".join(file.read_bytes() for file in files), np.uint8)
    count = size.steps * size.batch // EPOCHS + HELD_OUT
    # A job has the same held-out set at any length.
    starts = np.random.default_rng(size.seed).permutation(len(text) - CONTEXT)[:count]
    rows = text[starts[:, None] + np.arange(CONTEXT + 1)].astype(np.int64)
    training = rows[HELD_OUT:]
    held_out = rows[:HELD_OUT]
    return (training[:, :-1], training[:, -1]), (held_out[:, :-1], held_out[:, -1])
