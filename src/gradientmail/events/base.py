"""The base classes of events, and how they show names and sizes."""

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, dataclass_transform


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """Base of all events."""

    level: ClassVar[int] = logging.INFO


@dataclass_transform(frozen_default=True, kw_only_default=True)
def event_class[E: Event](level: int) -> Callable[[type[E]], type[E]]:
    """Make an event's class a frozen dataclass that is logged at ``level``."""

    def decorate(cls: type[E]) -> type[E]:
        cls.level = level
        return dataclass(frozen=True, slots=True, kw_only=True)(cls)

    return decorate


SEVERAL = 5
"""If more than this many nodes have the same event at once, one log line covers them all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OfLearner(Event):
    """An event about one node. The same event may occur for many nodes at once."""

    learner: str
    among: tuple[str, ...] = ()
    """All nodes that have this event at the same moment, if there are more than ``SEVERAL``."""

    @property
    def is_in_another(self) -> bool:
        """Whether another event's log line already covers this node."""
        return len(self.among) > 0 and self.among[0] != self.learner

    def _said(self, of_one: str, of_many: str) -> str:
        """The sentence about this node, or about all in ``among``."""
        if not self.among or self.is_in_another:
            return f"{self.learner} {of_one}"
        return f"{len(self.among):,} nodes {of_many} ({shown_names(self.among)})"


def of_each[E: OfLearner](kind: type[E], learners: Sequence[str]) -> list[E]:
    """An event of this kind for each node, all of them at the same moment."""
    among = tuple(learners) if len(learners) > SEVERAL else ()
    return [kind(learner=learner, among=among) for learner in learners]


def together[E: OfLearner](events: Iterable[E]) -> list[E]:
    """Return the events, with ``among`` set where more than ``SEVERAL`` differ only by node."""
    events = list(events)
    alike: dict[E, list[E]] = {}
    if len(events) <= SEVERAL:
        return events
    for event in events:
        alike.setdefault(replace(event, learner=""), []).append(event)
    grouped: list[E] = []
    for group in alike.values():
        among = tuple(event.learner for event in group) if len(group) > SEVERAL else ()
        grouped.extend(replace(event, among=among) for event in group)
    return grouped


def shown_names(names: Sequence[str], most: int = 3) -> str:
    """Join the first ``most`` names, as in ``a, b, c, …``."""
    return ", ".join(names[:most]) + (", ..." if len(names) > most else "")


def shown_learners(learners: Sequence[str], most: int = 10) -> str:
    """Join the first ``most`` ids and count the rest, as in ``a, b and 7 more``."""
    rest = len(learners) - most
    return ", ".join(learners[:most]) + (f" and {rest} more" if rest > 0 else "")


def shown_bytes(count: int) -> str:
    """Format a size like ``512 bytes``, ``3.4 KiB``, ``2.0 MiB`` or ``1.5 GiB``."""
    if count < 2**10:
        return counted(count, "byte")
    if count < 2**20:
        return f"{count / 2**10:.1f} KiB"
    if count < 2**30:
        return f"{count / 2**20:.1f} MiB"
    return f"{count / 2**30:.1f} GiB"


def shown_rate(rate: float) -> str:
    """Format a rate like ``1,234`` or ``0.41``, so that a slow one is not rounded to 0."""
    return format(rate, ",.0f" if rate >= 10 else ".2g")


def shown_seconds(seconds: float) -> str:
    """A duration like ``0.25 s``, ``40 s``, ``12 min``, ``3.5 h`` or ``2.1 days``."""
    if seconds >= 2 * 86_400:
        return f"{seconds / 86_400:.1f} days"
    if seconds >= 2 * 3600:
        return f"{seconds / 3600:.1f} h"
    if seconds >= 2 * 60:
        return f"{seconds / 60:.0f} min"
    return f"{seconds:.0f} s" if seconds >= 10 else f"{seconds:.2g} s"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, like ``1 round`` or ``2 rounds``."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


type Callback = Callable[[Event], object]
