"""Compares a node's job with the description that its run stores.

The result depends on nothing but the two descriptions. A number may differ only as far as the
batch size, the accumulation and the ranks that the script has stated.
"""

import math
import re
from collections.abc import Collection, Iterator
from typing import Literal, NamedTuple

from gradientmail.features.admission.data_differences import data_differences
from gradientmail.features.admission.jobs import NONE, OTHER, UNKNOWN_CODE, Job, Settings

ROUNDING = 0.1
"""The relative difference in sample counts that rounding to different batch sizes can explain."""
WHOLE_PARTS = ("data", "frozen", "code")
"""A script states a change in one of these parts by the part's name."""
MISSING = "missing"
RATES = ("lr", "initial_lr", "learning_rate", "peak_lr")
SCALED_TOPICS = ("optimizer", "scheduler", "schedule", "hparams")
SCALED_NAMES = (*RATES, "weight_decay", "adam_beta1", "adam_beta2", "ref_model_sync_steps")
"""Scripts scale these settings with the batch size, and all numbers under ``SCALED_TOPICS``."""
ADAM_KERNELS = (
    *("FusedAdam", "FusedAdamW", "DeepSpeedCPUAdam", "Adam8bit", "AdamW8bit", "AdamW4bit"),
    *("PagedAdam", "PagedAdamW", "PagedAdam8bit", "PagedAdamW8bit", "PagedAdamW32bit"),
)
"""These optimizers may stand for Adam or AdamW on another kind of device."""


class Difference(NamedTuple):
    """One way in which a node's job differs from the run's, with both values."""

    part: Literal["length", "config", "settings", "data", "frozen", "code", "other"]
    """A difference in the part ``other`` refuses no node."""
    name: str
    own: str
    theirs: str

    def __str__(self) -> str:
        if self.part == "frozen":
            return f"{self.name} is unrelated to the run's"
        if self.part == "code" and self.theirs == UNKNOWN_CODE:
            return f"{self.name} was edited while an earlier node started with its old code"
        if self.part == "code":
            return f"{self.name} has other code than the run knows"
        return f"{self.name} is {self.own} here, and {self.theirs} in the run"

    def as_change(self) -> str:
        """Describe it as a change that the node has made."""
        if self.part == "frozen":
            return "the frozen weights"
        if self.part == "code":
            return f"the code of {self.name}"
        return f"{self.name} from {self.theirs} to {self.own}"

    @property
    def short_name(self) -> str:
        """The name by which a script can state it, such as ``lr`` for ``optimizer.0.lr``."""
        if self.part in WHOLE_PARTS:
            return self.part
        words = [word for word in self.name.split(".") if not word.isdigit() and word != "keys"]
        return words[-1] if words else self.name

    @property
    def may_scale(self) -> bool:
        """Whether this is a setting that scripts scale with the batch size."""
        return self.name.partition(".")[0] in SCALED_TOPICS or self.short_name in SCALED_NAMES

    def repeats(self, other: "Difference") -> bool:
        """Whether both are one setting under two names, like a trainer's rate and its groups'."""
        if self.part == other.part == "config":
            return self == other
        is_fraction = re.fullmatch(r"-?\d+(\.\d+|(\.\d+)?e-\d+)", self.own) is not None
        is_telling = is_fraction or self.short_name == other.short_name
        return (
            is_telling and bool(self.own) and (self.own, self.theirs) == (other.own, other.theirs)
        )

    def is_among(self, names: Collection[str]) -> bool:
        """Whether one of ``names`` is this difference's name, or a part of it between dots."""
        if self.part == "config" and self.short_name not in WHOLE_PARTS:
            names = set(names).difference(WHOLE_PARTS)
        if self.part in ("settings", "config"):
            return any(f".{name}." in f".{self.name}." for name in names)
        return self.part in WHOLE_PARTS and self.part in names


def differences(own: Job, run: Job) -> list[Difference]:
    """Return the differences in the length, configuration, settings and data that both have."""
    data = (Difference("data", *each) for each in data_differences(own, run))
    return [*_length(own, run), *_config(own, run), *_settings(own, run), *data]


def _config(own: Job, run: Job) -> Iterator[Difference]:
    for name in own.config | run.config if own.config and run.config else ():
        ours = own.config.get(name, MISSING)
        theirs = run.config.get(name, MISSING)
        if ours != theirs:
            yield Difference("config", name, ours, theirs)


def _length(own: Job, run: Job) -> Iterator[Difference]:
    if own.epochs and run.epochs:
        if own.epochs != run.epochs:
            yield Difference("length", "the number of epochs", f"{own.epochs:g}", f"{run.epochs:g}")
    elif own.steps and run.steps:
        factor = _factor(own, run, is_larger=own.steps < run.steps)
        if not (_is_within(own.steps, run.steps, factor) or _has_other_data(own, run)):
            yield Difference("length", "the number of steps", str(own.steps), str(run.steps))


def _settings(own: Job, run: Job) -> Iterator[Difference]:
    left_to_library = set(own.defaults) & set(run.defaults)
    found = [each for each in _unequal(own, run) if each.name not in left_to_library]
    explained = [each for each in found if _is_explained(each, own, run)]
    for difference in found:
        if difference.name.startswith(OTHER):
            yield difference._replace(part="other", name=difference.name.removeprefix(OTHER))
        elif difference in explained or any(map(difference.repeats, explained)):
            yield difference._replace(part="other")
        else:
            yield difference


def _unequal(own: Job, run: Job) -> Iterator[Difference]:
    """A setting that only one of the jobs has under ``OTHER`` is there in the result too."""
    for name, value in own.settings.items():
        bare = name.removeprefix(OTHER)
        theirs = run.settings.get(bare, run.settings.get(OTHER + bare, value))
        if theirs != value:
            yield Difference(
                "settings", name if name in run.settings else OTHER + bare, value, theirs
            )
    for name in _none_for_several(own.settings, run.settings):
        yield Difference("settings", name, NONE, "given")
    for name in _none_for_several(run.settings, own.settings):
        yield Difference("settings", name, "given", NONE)


def _none_for_several(one: Settings, other: Settings) -> list[str]:
    """Return the settings that are None in ``one``, and a list or a mapping in ``other``."""
    nested = {name.rpartition(".")[0] for name, value in other.items() if value != NONE}
    return [name for name, value in one.items() if value == NONE and name in nested]


def _is_explained(difference: Difference, own: Job, run: Job) -> bool:
    """Whether the node's device, its batching or the size of its data explains a setting."""
    try:
        ours = float(difference.own)
        theirs = float(difference.theirs)
    except ValueError:
        others = {difference.own, difference.theirs}.difference(ADAM_KERNELS)
        return others in (set(), {"Adam"}, {"AdamW"})
    if not difference.may_scale:
        return False
    has_size = bool(own.data or (own.steps and not own.epochs))
    if difference.name.startswith("scheduler.") and not (own.epochs or own.steps):
        has_size = False  # the script's length is not the job's, and its scheduler follows that
    if ours.is_integer() and theirs.is_integer() and (_has_other_data(own, run) or not has_size):
        return True  # a number of steps follows from the size of the node's own data
    is_rate = difference.short_name in RATES  # a larger batch explains no lower rate
    is_larger = ours > theirs if is_rate else None
    return _is_within(ours, theirs, _factor(own, run, is_larger=is_larger, is_rate=is_rate))


def _factor(own: Job, run: Job, *, is_larger: bool | None, is_rate: bool = False) -> float:
    """Return how far a number that a script scales with its batching may differ.

    With ``is_larger``, only what makes the node's step larger than the run's counts, or what makes
    it smaller. If a batching is unknown, any difference is possible.
    """
    ratios = [ours / theirs for ours, theirs in zip(own.batching, run.batching, strict=False)]
    if is_rate and len(ratios) > 1:  # one that follows the accumulation follows the batch size too
        batch, accumulation, *ranks = ratios
        ratios = [(max if is_larger else min)(batch, batch * accumulation), *ranks]
    causes = [ratio for ratio in ratios if is_larger in (None, ratio > 1)]
    return math.prod(max(ratio, 1 / ratio) for ratio in causes) if ratios else math.inf


def _is_within(own: float, theirs: float, factor: float) -> bool:
    """Whether two numbers differ by at most ``factor``. Scripts round whole ones."""
    low, high = sorted((abs(own), abs(theirs)))
    if factor in (1, math.inf):
        return own == theirs or factor > 1
    is_whole = low.is_integer() and high.is_integer()
    return high <= (low + is_whole) * factor * (1 + ROUNDING)


def _has_other_data(own: Job, run: Job) -> bool:
    """Whether the run has data with other names, from whose sizes other numbers of steps follow."""
    return bool(own.data and run.data) and own.data.keys() != run.data.keys()


def distinct(found: Collection[Difference]) -> list[Difference]:
    """Leave out the differences that repeat an earlier one."""
    kept: list[Difference] = []
    for difference in found:
        if not any(map(difference.repeats, kept)):
            kept.append(difference)
    return kept
