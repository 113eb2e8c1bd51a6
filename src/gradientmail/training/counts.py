"""The counters that pass between a learner and its checkpoints."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Counts:
    """A learner's counters, as a checkpoint keeps them. Tuples have a number for each fragment."""

    local_step: int
    since_published: int
    """Local steps since the last publish."""
    step_seconds: float
    steps: tuple[int, ...]
    tokens: tuple[int, ...]
    trained: tuple[int, ...]
    """Local steps since the fragment was last overwritten. ``steps`` can be higher, because it
    includes earlier steps that ``mixing`` or ``carry`` kept."""
