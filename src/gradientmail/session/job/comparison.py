"""Compares a node's job with the description that its run stores.

Only a certain difference counts, and the result depends on nothing but the two descriptions.
``settings.py`` has the table of what may differ between machines.
"""

import math
import re
from collections.abc import Collection, Iterator
from typing import Literal, NamedTuple

from gradientmail.exchange.catalog import DataDescription
from gradientmail.exchange.jobs import Job
from gradientmail.session.data.catalog_match import differing_fields
from gradientmail.session.job.frozen import unrelated
from gradientmail.session.job.settings import SCALED

ROUNDING = 0.1
"""The relative difference in sample counts that rounding to different batch sizes can explain."""
_RATES = ("lr", "initial_lr", "learning_rate", "peak_lr")
_OPTIMIZER = re.compile(r"optimizer(\.\d+)?")
"""The settings that hold an optimizer's class."""
_DEVICE = re.compile(r"fused|paged|cpu|deepspeed|torch|\d+bit", re.IGNORECASE)
"""The words in an optimizer's name that only say where it keeps its state, or computes."""


class Difference(NamedTuple):
    """One way in which a node's job differs from the run's, with both values."""

    part: Literal["length", "settings", "data", "frozen"]
    name: str
    own: str
    theirs: str

    def __str__(self) -> str:
        return f"{self.name} is {self.own} here, and {self.theirs} in the run"

    @property
    def short_name(self) -> str:
        """The name by which a script can state it, such as ``lr`` for ``optimizer.0.lr``."""
        if self.part == "frozen":
            return "frozen"
        words = [word for word in self.name.split(".") if not word.isdigit() and word != "keys"]
        return words[-1] if words else self.name

    def repeats(self, other: "Difference") -> bool:
        """Whether both are one setting under two names, like a trainer's rate and its groups'."""
        is_telling = _is_fraction(self.own) or self.short_name == other.short_name
        return is_telling and (self.own, self.theirs) == (other.own, other.theirs)

    def is_among(self, names: Collection[str]) -> bool:
        """Whether one of ``names`` is this difference's name, or a part of it between dots."""
        may_change = self.part in ("settings", "frozen")
        return may_change and any(f".{name}." in f".{self.name}." for name in names)


def differences(own: Job, run: Job) -> list[Difference]:
    """Return the certain differences in the parts that both descriptions have."""
    frozen = (
        Difference("frozen", f"frozen.{name}", own.frozen[name][1][:8], run.frozen[name][1][:8])
        for name in unrelated(own.frozen, run.frozen)
    )
    return [*_length(own, run), *_settings(own, run), *_data(own, run), *frozen]


def _ratios(own: Job, run: Job) -> list[float]:
    """Return how many times larger the node's batch size, accumulation and ranks are."""
    return [ours / theirs for ours, theirs in zip(own.batching, run.batching, strict=False)]


def _factor(ratios: list[float]) -> float:
    """Return how far a number that a script scales with its batching may differ."""
    return math.prod(max(ratio, 1 / ratio) for ratio in ratios) if ratios else math.inf


def _towards(ratios: list[float], *, is_larger: bool) -> list[float]:
    """Keep the ratios that make the node's step larger than the run's, or those that shrink it."""
    return [ratio if (ratio > 1) == is_larger else 1.0 for ratio in ratios]


def _is_within(own: float, theirs: float, factor: float) -> bool:
    """Whether two numbers differ by at most ``factor``. Scripts round whole ones."""
    low, high = sorted((abs(own), abs(theirs)))
    if factor in (1, math.inf):
        return own == theirs or factor > 1
    is_whole = low.is_integer() and high.is_integer()
    return high <= (low + is_whole) * factor * (1 + ROUNDING)


def _length(own: Job, run: Job) -> Iterator[Difference]:
    if own.epochs and run.epochs:
        if own.epochs != run.epochs:
            yield Difference("length", "the number of epochs", f"{own.epochs:g}", f"{run.epochs:g}")
    elif own.steps and run.steps:
        causes = _towards(_ratios(own, run), is_larger=own.steps < run.steps)
        is_scaled = _is_within(own.steps, run.steps, _factor(causes))
        if not (is_scaled or _has_other_data(own, run)):
            yield Difference("length", "the number of steps", str(own.steps), str(run.steps))


def _has_other_data(own: Job, run: Job) -> bool:
    """Whether the run has data with other names, from whose sizes other numbers of steps follow."""
    return bool(own.data and run.data) and own.data.keys() != run.data.keys()


def _settings(own: Job, run: Job) -> Iterator[Difference]:
    ratios = _ratios(own, run)
    ratios += [max(own.stride, 1) / max(run.stride, 1)] if ratios else []
    left_to_library = set(own.defaults) & set(run.defaults)
    found = [
        Difference("settings", name, value, run.settings[name])
        for name, value in own.settings.items()
        if run.settings.get(name, value) != value and name not in left_to_library
    ]
    # A number of steps may follow from the size of a node's own data.
    has_one_size = bool(own.data or (own.steps and not own.epochs)) and not _has_other_data(
        own, run
    )
    variants = tuple(f"{each.name}." for each in found if _are_variants(each))

    def is_explained(difference: Difference) -> bool:
        if f"{difference.name}.".startswith(variants) and difference.short_name != "lr":
            return True
        try:
            ours = float(difference.own)
            theirs = float(difference.theirs)
        except ValueError:
            return False
        is_open = ours.is_integer() and theirs.is_integer() and not has_one_size
        is_scaled = SCALED.search(difference.name) is not None
        causes = ratios
        if difference.short_name in _RATES:  # a larger batch explains no lower rate
            causes = _towards(ratios, is_larger=ours > theirs)
        return is_scaled and (is_open or _is_within(ours, theirs, _factor(causes)))

    explained = list(filter(is_explained, found))
    for difference in found:
        if difference not in explained and not any(map(difference.repeats, explained)):
            yield difference


def _is_fraction(text: str) -> bool:
    return re.fullmatch(r"-?\d+(\.\d+|(\.\d+)?e-\d+)", text) is not None


def _are_variants(difference: Difference) -> bool:
    """Whether these are one optimizer for different devices, as ``AdamW`` and ``FusedAdam`` are."""
    names = difference.own, difference.theirs
    if not (_OPTIMIZER.fullmatch(difference.name) and any(map(_DEVICE.search, names))):
        return False
    own, theirs = (name.lower().replace("adamw", "adam") for name in names)
    return _DEVICE.sub("", own) == _DEVICE.sub("", theirs)


def _data(own: Job, run: Job) -> Iterator[Difference]:
    is_batched_alike = bool(own.batching) and own.batching == run.batching
    for key, ours in own.data.items():
        theirs = run.data.get(key)
        if theirs is None or ours.order != theirs.order:
            continue
        if ours.order == "batches" and not is_batched_alike:
            continue
        if ours.length == theirs.length:
            fields = [] if ours.name else list(differing_fields(ours, theirs).items())
            for field, hashes in fields[:1]:
                yield Difference("data", f"the hash of the examples' field {field!a}", *hashes)
        elif not _is_cut_to_batches(ours, theirs, own, run):
            name = f"the data {ours.name!r}" if ours.name else "the data"
            sizes = (f"{data.length} {data.order}" for data in (ours, theirs))
            yield Difference("data", name, *sizes)


def _is_cut_to_batches(ours: DataDescription, theirs: DataDescription, own: Job, run: Job) -> bool:
    """Whether the lengths differ as if a script has cut its data into whole steps, or by rank."""
    steps = [
        max(data.batch_size * data.ranks, math.prod(job.batching))
        for data, job in ((ours, own), (theirs, run))
    ]
    if steps[0] == steps[1] and ours.ranks == theirs.ranks:
        return False
    gaps = ours.length - theirs.length, ours.length * ours.ranks - theirs.length * theirs.ranks
    return min(map(abs, gaps)) < max(steps)
