"""A callback's argument ``total_samples``, for every framework. This module imports none.

With ``"trainer"``, the run's length is the creator's steps times its samples in a step. Every node
then counts a step as the examples that its trainer is set up to read, whatever the batches hold.
A run stores how its creator counts, and the callbacks that join it count in the same way.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal, NamedTuple

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events.reporting import logger
from gradientmail.exchange.records import Unit
from gradientmail.run import lengthening
from gradientmail.session.arguments import check_arguments
from gradientmail.session.session import Session
from gradientmail.syncer.creating import Counting

type TotalSamples = Literal["trainer"] | int | None

SHORT = 0.25
"""A run draws a warning if it is shorter than this share of the trainer's plan."""
ROUNDING = 0.1
"""Two batch sizes may round the samples of the same epochs up to this share apart."""
UNITS = {
    "trainer": "the examples in a trainer's batch size",
    "samples": "samples",
    "auto": "labelled tokens if the batches have them, else samples",
}


class Steps(NamedTuple):
    """The optimizer steps that a trainer would make alone."""

    planned: float
    """−1 or infinity if that is unknown."""
    done: int
    """Those that its checkpoint holds."""
    samples: int
    """In each step, by the batch size."""


class TrainerSession(Session):
    """A callback's session, which fits the trainer's length and unit to those of the run."""

    count: str
    """How the callback must count: a key of ``UNITS``, or empty for the user's function."""

    def __init__(
        self, model: object, mailbox: Any, options: Mapping[str, Any], count: str, steps: Steps
    ) -> None:
        """``options`` are those of ``with_total``, and ``count`` is what the user has asked for."""
        if count == "trainer":
            options = with_plan(options, steps.planned, steps.samples)
            self._counting = Counting(Unit(count, steps.samples), steps.done * steps.samples)
        elif count:
            self._counting = Counting(Unit(count))
        super().__init__(model, mailbox, **options)
        stored = self._terms.unit
        self.count = stored.count if count and stored and stored.count in UNITS else count
        if self._member.store is not None:  # the first rank speaks for all
            if count == "trainer":
                self._compare_length(steps)
            self._compare_position(steps)

    def _compare_length(self, steps: Steps) -> None:
        """Warn unless the trainer plans the steps of the run's creator, or the run's samples."""
        unit, total = self._terms.unit, self.algorithm.total_samples
        if self.count != "trainer":
            logger.warning(
                'total_samples="trainer" has no effect, since the run exists and counts %s. This '
                "node does so too, up to the run's total_samples=%s. To change that number, use "
                "gradientmail fork URL NEW_URL --set total_samples=N",
                UNITS[self.count],
                total,
            )
            return
        wanted, creator = int(steps.planned) * steps.samples, unit.step_samples if unit else 0
        slack = 0 if creator == steps.samples else ROUNDING * wanted
        if total and (total == steps.planned * creator or abs(wanted - total) <= slack):
            return
        doubt = (
            ". The run does not name its unit: if other nodes count tokens, this one weighs far "
            'too little, so leave out total_samples="trainer"'
        )
        logger.warning(
            "this trainer plans %d steps of %d examples, but the run keeps its total_samples=%s%s. "
            "%s",
            steps.planned,
            steps.samples,
            total,
            "" if unit else doubt,
            lengthening(wanted),
        )

    def _compare_position(self, steps: Steps) -> None:
        """Warn if a run that has not begun takes the schedule of a checkpoint back to its start."""
        if self.progress == 0 and has_end(self, steps.planned) and steps.done:
            logger.warning(
                "the checkpoint is at step %d of %d, but the run is at its start, and so is a "
                'schedule that follows it. A new run with total_samples="trainer" goes on from the '
                "checkpoint's step",
                steps.done,
                steps.planned,
            )


def with_total(options: Mapping[str, Any], total_samples: TotalSamples) -> dict[str, Any]:
    """Check ``total_samples``, and return the options of ``Session`` with it, if it is a number."""
    if total_samples is None:
        return dict(options)
    check_arguments(options.get("algorithm"), None)
    algorithm = options.get("algorithm") or DiLoCo.auto()
    free = algorithm.automatic
    if algorithm.total_samples is not None:
        raise ValueError("total_samples is given twice: leave it out of algorithm=")
    if not isinstance(total_samples, str):
        free = free and tuple(name for name in free if name != "total_samples")
        algorithm = replace(algorithm, total_samples=total_samples, automatic=free)
    elif total_samples != "trainer":
        raise ValueError(f'total_samples must be "trainer" or a number, not {total_samples!r}')
    elif "total_samples" not in (free or ()):
        raise ValueError(
            'total_samples="trainer" leaves the length to the run, so the run\'s other options '
            "must go into algorithm=gm.DiLoCo.auto(...), not into a plain DiLoCo"
        )
    return {**options, "algorithm": algorithm}


def with_plan(options: Mapping[str, Any], steps: float, step_samples: int) -> dict[str, Any]:
    """The result of ``with_total(…, "trainer")``, with the length for a run that this node creates.

    A node that joins takes the run's length, since the option stays among the automatic ones.
    """
    if not 0 < steps < math.inf:
        raise ValueError(
            'total_samples="trainer" needs a trainer that knows its number of steps: limit its '
            "steps, or its epochs over data that has a length"
        )
    algorithm = replace(options["algorithm"], total_samples=int(steps) * step_samples)
    return {**options, "algorithm": algorithm}


def has_end(session: Session, steps: float) -> bool:
    """Whether both the run and a trainer that plans so many ``steps`` have a length.

    A trainer that plans more steps than the run has samples is meant to have no end.
    """
    return 0 < steps <= (session.algorithm.total_samples or 0)


def warn_if_short(session: Session, steps: float, step_samples: int, unit: str) -> None:
    """After the first step, warn if the run's length seems to be in another unit than ``unit``."""
    total = session.algorithm.total_samples or 0
    if has_end(session, steps) and total < SHORT * steps * step_samples:
        logger.warning(
            "total_samples=%d counts %s here, about %d in a step. So the run ends after about %d "
            "of the trainer's %d steps. For all of them, begin a new run with "
            'GradientMailCallback(mailbox, total_samples="trainer")',
            total,
            unit,
            step_samples,
            math.ceil(total / step_samples),
            steps,
        )
