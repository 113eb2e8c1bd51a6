"""A callback's argument ``total_samples``, for every framework. This module imports none.

With ``"trainer"``, the run's length is the creator's steps times its samples in a step. Every node
then counts a step as the examples that its trainer is set up to read, whatever the batches hold.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events.reporting import logger
from gradientmail.session.arguments import check_arguments
from gradientmail.session.session import Session

type TotalSamples = Literal["trainer"] | int | None

SHORT = 0.25
"""A run draws a warning if it is shorter than this share of the trainer's plan."""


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
