"""Finds nodes (learners) that train on the same examples, however far apart they have started.

Each node describes its first batches by their digest and by their losses: a batch that is
hard for a young model is hard for an older one too. A histogram of its first examples' hashes also
shows the same data in another order. If a training loop shows neither, gradient norms stand in for
its losses. A node with named data describes nothing, since its name says whose data it has.
"""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import sha256
from statistics import correlation, fmean
from typing import Any, NamedTuple

from gradientmail.backend.base import Parameters
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.errors import ProtocolError
from gradientmail.events import SameBatches
from gradientmail.features.diagnostics.fields import FIRST_EXAMPLES, FIRST_LOSSES, Start
from gradientmail.features.diagnostics.keys import start_key

SLOTS = 16
"""A run keeps this many different starts. Later learners only compare theirs."""
NEIGHBORS = 4
"""A loss is compared with the mean of this many steps on either side."""
SIGMAS = 5.0
"""Two series of losses are alike if their correlation is this many standard errors above 0."""
FEW_LOSSES = 40
"""A loop that shows no examples also describes this many steps, in case its job is short."""
STRONG = 0.8
"""So few losses are alike if their correlation exceeds this, and 3.5 standard errors."""
OVERLAP = 0.05
"""Two learners read the same examples if this share of the first ones are common to both."""
DUPLICATES = 0.02
"""Examples with a larger share of duplicates are not compared: any two samples of them overlap."""
FEWEST_BINS = 32
DIGEST_DIGITS = 4
"""A longer digest would confirm a guess of the few examples in it."""


class Description(NamedTuple):
    """A fingerprint of a node's first batches: their digest, their losses, or a histogram."""

    digest: str = ""
    losses: Callable[[], Sequence[float]] = tuple
    """Reads them on any thread, which may block."""
    examples: tuple[int, ...] = ()


class FirstBatches:
    """Fingerprints a node's first batches, to detect other nodes that train on the same data.

    It runs on the training thread, and passes each ``Description`` to ``send`` once it is complete.
    """

    cursor = ""
    """The name of the data sharding cursor that hands out the batches."""
    advice = ""
    """What to do if another node has the same batches."""

    def __init__(self, own: Parameters, send: Callable[[Description], None]) -> None:
        self._own = own
        self._send = send
        self._losses: list[Any] = []
        self._norms: list[Any] = []
        self._examples: list[int] = []
        self._batches = 0
        self._is_compared = True
        self.is_open = True
        self.wants_examples = True

    def add_examples(self, hashes: Sequence[int]) -> None:
        """Note the examples of a batch. Call it while ``wants_examples``."""
        self._examples += hashes
        self._batches += 1
        if len(self._examples) >= FIRST_EXAMPLES or self._batches >= FIRST_LOSSES:
            self.wants_examples = False
            if counts := histogram(self._examples[:FIRST_EXAMPLES]):
                self._send(Description(examples=counts))

    def ignore_examples(self) -> None:
        """Describe nothing, because the data has a name."""
        self.is_open = self.wants_examples = self._is_compared = False

    def add_loss(self, loss: object) -> None:
        """Note a step's loss, without waiting for its device. All ranks call it."""
        if self.is_open:
            self._losses.append(self._own.add_number(None, loss))
            self.is_open = len(self._losses) < FIRST_LOSSES
            self._send_if_due(self._losses)

    @property
    def wants_norms(self) -> bool:
        """Whether nothing else describes the batches so far."""
        is_described = bool(self._losses or self._examples)
        return self._is_compared and not is_described and len(self._norms) < FIRST_LOSSES

    def add_norm(self, norm: object) -> None:
        """Note the norm of a step's gradient. Call it while ``wants_norms``."""
        self._norms.append(self._own.add_number(None, norm))
        self._send_if_due(self._norms)

    def _send_if_due(self, series: list[Any]) -> None:
        if len(series) == FIRST_LOSSES or (len(series) == FEW_LOSSES and not self._examples):
            self._send(Description(losses=self._own.readable_series(series.copy())))

    def add_digest(self, digest: str) -> None:
        """Describe the batches by their contents. Augmented ones show only in the losses."""
        if self.is_open:
            self._send(Description(digest[:DIGEST_DIGITS]))


def histogram(hashes: Sequence[int]) -> tuple[int, ...]:
    """Count the distinct hashes in a power of two of bins, with two or more to a bin on average.

    So a bin does not show whether a given example is present. Empty if there are too few hashes.
    """
    distinct = set(hashes)
    bins = 2 ** len(distinct).bit_length() // 4
    if bins < FEWEST_BINS or len(distinct) < (1 - DUPLICATES) * len(hashes):
        return ()
    # A CRC is linear, so the bins of unrelated but similar examples would be correlated.
    digests = (sha256(b"%d" % value).digest() for value in distinct)
    counts = Counter(int.from_bytes(each) % bins for each in digests)
    return tuple(counts[number] for number in range(bins))


async def compare(
    exchange: Exchange, own: Start, counts: Callable[[str], bool] = lambda _: True
) -> SameBatches | None:
    """Store ``own`` in the first free slot, and return a warning if one before it is alike.

    Another learner's slot is passed over unless that learner ``counts``.
    """
    warning = None
    for slot in range(SLOTS):
        other = await _claim_slot(exchange, slot, own)
        if other is None or _kind(other) != _kind(own):
            continue
        if other.cursor == own.cursor != "":  # that start stands for all who share its cursor
            break
        if other == own or are_alike(own, other):
            if other.learner == own.learner:
                break
            if warning is None and counts(other.learner):
                is_certain = own.examples == other.examples and len(set(own.examples)) > 1
                warning = SameBatches(
                    learner=own.learner, other=other.learner, is_certain=is_certain
                )
                if len(own.losses) != FEW_LOSSES:  # else the other node looks for this one too
                    break
    return warning


async def compare_with_later(exchange: Exchange, own: Start) -> SameBatches | None:
    """Return a warning if a node that has described its start after this one is alike."""
    has_passed_own = False
    for slot in range(SLOTS):
        other = await _read_slot(exchange, slot)
        if other is None:
            break
        if has_passed_own and other.learner != own.learner and are_alike(own, other):
            return SameBatches(learner=own.learner, other=other.learner)
        has_passed_own |= other == own
    return None


def _kind(start: Start) -> tuple[bool, bool, bool]:
    return bool(start.digest), bool(start.examples), len(start.losses) == FEW_LOSSES


def _overlap(own: Sequence[int], other: Sequence[int]) -> bool:
    """The correlation of two histograms estimates the share of the examples that both have."""
    bins = min(len(own), len(other))
    folded = [[sum(counts[first::bins]) for first in range(bins)] for counts in (own, other)]
    if any(len(set(counts)) < 2 for counts in folded):
        return False
    return correlation(*folded) > OVERLAP + (SIGMAS - 1) / math.sqrt(bins)


def are_alike(own: Start, other: Start) -> bool:
    """Whether two learners began with the same batches.

    The standard error is Bartlett's, ``√((1 + 2·Σ ρ₁(k)·ρ₂(k)) / n)`` over the autocorrelations.
    It is large for smooth or periodic losses, which resemble each other on any data.
    """
    if own.examples and other.examples:
        return _overlap(own.examples, other.examples)
    if len(own.losses) != len(other.losses) or len(own.losses) not in (FEW_LOSSES, FIRST_LOSSES):
        return own.digest == other.digest != ""
    a = _ups_and_downs(own.losses)
    b = _ups_and_downs(other.losses)
    lags = range(1, len(a) // 2)
    shared = sum(math.sumprod(a[k:], a[:-k]) * math.sumprod(b[k:], b[:-k]) for k in lags)
    error = math.sqrt((1 + 2 * max(shared, 0.0)) / len(a))
    least = max(STRONG, 3.5 * error) if len(own.losses) == FEW_LOSSES else SIGMAS * error
    return math.sumprod(a, b) > least


def _ups_and_downs(losses: Sequence[float]) -> list[float]:
    """The ranks of the losses' distances from their moving average, with mean 0 and norm 1."""
    width = 2 * NEIGHBORS + 1
    windows = (losses[i : i + width] for i in range(len(losses) - width + 1))
    distances = [window[NEIGHBORS] - sum(window) / width for window in windows]
    ordered = sorted(distances)
    ranks = [bisect_left(ordered, distance) for distance in distances]
    mean = fmean(ranks)
    norm = math.hypot(*(rank - mean for rank in ranks)) or 1.0
    return [(rank - mean) / norm for rank in ranks]


async def _claim_slot(exchange: Exchange, slot: int, own: Start) -> Start | None:
    """Store ``own`` if ``slot`` is free. Return what the slot holds; None if it is damaged."""
    if await exchange.mailbox.put_if_absent(start_key(slot), own.to_bytes()):
        return own
    return await _read_slot(exchange, slot)


async def _read_slot(exchange: Exchange, slot: int) -> Start | None:
    """Return what ``slot`` holds; None if it is free or damaged."""
    with suppress(ProtocolError):
        return Start.from_bytes(await exchange.read_small(start_key(slot)) or b"")
    return None
