"""Warnings that many parts of the library share. ``subject`` tells their topics apart."""

from dataclasses import dataclass
from logging import WARNING

from gradientmail.events.base import Event, event_class


@dataclass(frozen=True, slots=True, kw_only=True)
class CautionEvent(Event):
    """A warning that consists of a finding and what to do about it."""

    subject: str
    """A short name of the topic, which does not depend on the details."""
    detail: str
    advice: str

    def __str__(self) -> str:
        return f"{self.detail}. {self.advice}"


@event_class(WARNING)
class LoopCaution(CautionEvent):
    """The script's loop has a habit that goes wrong on several nodes, or has just gone wrong."""


@event_class(WARNING)
class JobCaution(CautionEvent):
    """This node's length, unit, position, schedule or options do not fit the run's."""


@event_class(WARNING)
class CheckpointCaution(CautionEvent):
    """A checkpoint or a state of the run cannot be loaded in full, or a better one exists."""


@event_class(WARNING)
class FeatureOff(CautionEvent):
    """An optional feature, such as fused kernels or pinned memory, cannot be used here."""


@event_class(WARNING)
class RankCaution(CautionEvent):
    """A rank waits long for another."""
