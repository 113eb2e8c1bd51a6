"""Detects optimizer steps that fire no hook, such as the replays of a CUDA graph."""

from collections.abc import Sequence

import torch
from torch import Tensor

from gradientmail.backend.torch.samples import samples_of

CONVINCING = 3
"""After this many replays in a row, every iteration without a hook counts as one."""
LONG_GAP = 64
"""This many iterations without a hook are more than scripts usually accumulate."""


class ReplayDetector:
    """Detects an optimizer step that fires no hook, as in a CUDA graph's replay, by the weights.

    A replay changes most of the weights. So does a forward pass that normalizes them, so the script
    must also have called ``Session.step``, or have gone without a hook for long.

    Reading the weights waits for the device. So they are read only while a loop has gone without a
    hook for longer than ever before, and only until it has shown that it replays its steps.
    """

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self._weights = [weight for weight in weights if weight.requires_grad]
        self._gap = 0
        """The iterations since the last one that fired a hook."""
        self._longest_gap = -1
        """The longest gap between two hooks; −1 before the first hook."""
        self._replays = 0
        self._samples: list[Tensor] | None = None

    def begin_iteration(self) -> None:
        """Remember the weights, if the next iteration is to be checked."""
        is_checked = self._gap > self._longest_gap and self._replays < CONVINCING
        self._samples = samples_of(self._weights) if is_checked else None

    def note_hook(self) -> None:
        """End an iteration that has fired an optimizer's hook."""
        has_replayed = self._replays and self._gap >= LONG_GAP
        self._longest_gap = max(self._longest_gap, 0 if has_replayed else self._gap)
        self._gap = 0
        self._replays = 0

    def has_replayed(self, *, is_reported: bool) -> bool:
        """End an iteration that has fired no hook, and return whether it has made a step."""
        self._gap += 1
        if self._samples is not None and (is_reported or self._gap > LONG_GAP):
            pairs = zip(self._samples, samples_of(self._weights), strict=True)
            changes = [not torch.equal(old, new) for old, new in pairs if len(old)]
            is_step = any(changes) and 2 * sum(changes) >= len(changes)
            self._replays = self._replays + 1 if is_step else 0
        return self._replays > 0
