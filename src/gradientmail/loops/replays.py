"""Detects optimizer steps that fire no hook, such as the replays of a CUDA graph."""

from collections.abc import Sequence

import torch
from torch import Tensor

from gradientmail.backend.torch.samples import sample_of

CONVINCING = 3
"""After this many replays in a row, every iteration without a hook counts as one."""


class ReplayDetector:
    """Tells a replayed step from a batch that only accumulates gradients, by the weights.

    Reading the weights waits for the device. So they are read only while a loop has gone without a
    hook for longer than ever before, and only until it has shown that it replays its steps.
    """

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self._weights = weights
        self._gap = 0
        """The iterations since the last one that fired a hook."""
        self._longest_gap = -1
        """The longest gap between two hooks; −1 before the first hook."""
        self._replays = 0
        self._sample: Tensor | None = None

    def begin_iteration(self) -> None:
        """Remember the weights, if the next iteration is to be checked."""
        is_checked = self._gap > self._longest_gap and self._replays < CONVINCING
        self._sample = sample_of(self._weights) if is_checked else None

    def note_hook(self) -> None:
        """End an iteration that has fired an optimizer's hook."""
        self._longest_gap = max(self._longest_gap, 0 if self._replays else self._gap)
        self._gap = 0
        self._replays = 0

    def has_replayed(self) -> bool:
        """End an iteration that has fired no hook, and return whether it has made a step."""
        self._gap += 1
        if self._sample is not None:
            has_changed = not torch.equal(self._sample, sample_of(self._weights))
            self._replays = self._replays + 1 if has_changed else 0
        return self._replays > 0
