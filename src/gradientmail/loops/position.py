"""Converts the run's progress to a trainer's steps, which drive its schedules and epochs."""

import math
from typing import Protocol

from gradientmail.algorithm.diloco import DiLoCo

DIGITS = 6
"""Positions are rounded to this many digits, so that a float's error cannot delay a step."""


class RunProgress(Protocol):
    """The part of a ``Session`` that says how long the run is, and how far it has come."""

    @property
    def algorithm(self) -> DiLoCo:
        """The run's options."""
        ...

    @property
    def progress(self) -> float | None:
        """The fraction of the run that is done; None if the run has no length."""
        ...


class TrainerProgress(RunProgress, Protocol):
    """A session that also knows the run's length in a trainer's unit."""

    @property
    def length(self) -> float:
        """The run's ``total_samples``, as the trainer counts samples."""
        ...


def has_end(session: RunProgress, steps: float) -> bool:
    """Whether both the run and a trainer that plans this many ``steps`` have a finite length.

    A trainer that plans more steps than the run has samples is assumed to train indefinitely.
    """
    return 0 < steps <= (session.algorithm.total_samples or 0)


class RunPosition:
    """The position of a run that has ``total_samples``. It is the same on all ranks of a node."""

    def __init__(self, session: TrainerProgress, planned_steps: float, step_samples: int) -> None:
        """``step_samples`` is this node's samples per step, or 0 to measure it from the batches."""
        self._session = session
        self._planned_steps = planned_steps if planned_steps > 0 else math.inf
        self._fixed_step_samples = step_samples
        self._step_samples: float = step_samples
        self._progress_at_join = session.progress or 0.0
        self._own_samples = 0

    def update(self, own_steps: int, own_samples: int) -> None:
        """Record the steps and samples of this node, with all its ranks, since it joined."""
        self._own_samples = own_samples
        self._step_samples = self._fixed_step_samples or own_samples / own_steps

    @property
    def progress(self) -> float:
        """The run's progress, 0 to 1.

        The session's figure lags by the rounds in flight. This one covers at least the node's own
        steps, so that a node that trains alone has exactly the schedule of its plain script.
        """
        alone = self._progress_at_join + self._own_samples / self._session.length
        return min(max(self._session.progress or 0.0, alone), 1.0)

    @property
    def step(self) -> float:
        """The steps that this trainer would have made if it had done all the run's work so far."""
        return self._step_at(self.progress) if self._step_samples else 0.0

    @property
    def last_step(self) -> float:
        """The value of ``step`` at the run's end."""
        return self._step_at(1.0) if self._step_samples else self._planned_steps

    def _step_at(self, progress: float) -> float:
        run_steps = self._session.length / self._step_samples
        # A trainer that plans less than the whole run must keep enough epochs to finish it.
        shortfall = max(run_steps - self._planned_steps, 0.0)
        return max(round(progress * run_steps - shortfall, DIGITS), 0.0)
