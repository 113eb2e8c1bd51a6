"""Finds learners that read the same batches, however far apart they have started.

Each learner describes its first batches once, by their digest or by their losses: a batch that is
hard for a young model is hard for an older one too.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import Any

from gradientmail.backend.base import Parameters
from gradientmail.events import SameBatches
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import FIRST_LOSSES, Start

SLOTS = 16
"""A run keeps so many different starts. Later learners only compare theirs."""
NEIGHBORS = 4
"""A loss is compared with the mean of so many steps on either side."""
SIGMAS = 5.0
"""Two series of losses are alike if their correlation is so many standard errors above 0."""


class FirstBatches:
    """Collects the description on the training thread, and calls ``send`` once."""

    def __init__(self, own: Parameters, send: Callable[[str, Sequence[Any]], None]) -> None:
        """``send`` gets a digest, or losses that any thread may pass to ``float``."""
        self._own, self._send = own, send
        self._losses: list[Any] = []
        self.is_open, self._has_digest = True, False

    def add_loss(self, loss: object) -> None:
        """Note a step's loss, without waiting for its device. All ranks call it."""
        if self.is_open:
            self._losses.append(self._own.add_number(None, loss))
            self.is_open = len(self._losses) < FIRST_LOSSES
            if not (self.is_open or self._has_digest):
                self._send("", [self._own.readable(one) for one in self._losses])

    def add_digest(self, digest: str) -> None:
        """Describe the batches by their contents, in place of the losses."""
        if self.is_open:
            self._has_digest = True
            self._send(digest, ())


async def compare(
    exchange: Exchange, own: Start, counts: Callable[[str], bool] = lambda _: True
) -> SameBatches | None:
    """Store ``own`` in the first free slot, unless an earlier slot holds the same batches.

    Another learner's slot is passed over unless that learner ``counts``.
    """
    for slot in range(SLOTS):
        other = await exchange.start(slot, own)
        if other is not None and (other == own or are_alike(own, other)):
            if other.learner == own.learner:
                return None
            if counts(other.learner):
                return SameBatches(learner=own.learner, other=other.learner)
    return None


def are_alike(one: Start, other: Start) -> bool:
    """Whether two learners began with the same batches.

    The standard error is Bartlett's, ``√((1 + 2·Σ ρ₁(k)·ρ₂(k)) / n)`` over the autocorrelations.
    It is large for smooth or periodic losses, which resemble each other on any data.
    """
    if not len(one.losses) == len(other.losses) == FIRST_LOSSES:
        return one.digest == other.digest != ""
    a, b = _ups_and_downs(one.losses), _ups_and_downs(other.losses)
    lags = range(1, len(a) // 2)
    shared = sum(math.sumprod(a[k:], a[:-k]) * math.sumprod(b[k:], b[:-k]) for k in lags)
    return math.sumprod(a, b) > SIGMAS * math.sqrt((1 + 2 * max(shared, 0.0)) / len(a))


def _ups_and_downs(losses: Sequence[float]) -> list[float]:
    """The ranks of the losses' distances from their moving average, with mean 0 and norm 1."""
    width = 2 * NEIGHBORS + 1
    windows = (losses[i : i + width] for i in range(len(losses) - width + 1))
    distances = [window[NEIGHBORS] - sum(window) / width for window in windows]
    ordered = sorted(distances)
    ranks = [bisect_left(ordered, one) for one in distances]
    mean = fmean(ranks)
    norm = math.hypot(*(rank - mean for rank in ranks)) or 1.0
    return [(rank - mean) / norm for rank in ranks]
