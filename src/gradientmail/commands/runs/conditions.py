"""The conditions that cost a run much of its speedup, as ``status`` and ``doctor`` report them."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from gradientmail.events.speedup import MOST_DROPPED, Speedup


class Condition(NamedTuple):
    """The healthy range of one figure of a run's ``Speedup``, and the advice if it is outside."""

    figure: str
    """The name of a field of ``Speedup``."""
    least: float
    most: float
    finding: str
    """A format for the figure's value."""
    remedy: str


FEWEST_INTERVALS = 10
"""Four nodes gain 3.7, 3.1, 2.4 and 1.5 times in jobs of 10, 4, 2 and 1 sync intervals."""
MOST_WAITING = 0.25

CONDITIONS = (
    Condition(
        "job_intervals",
        least=FEWEST_INTERVALS - 0.5,
        most=float("inf"),
        finding=f"the job has fewer than {FEWEST_INTERVALS} sync intervals (about {{:.0f}})",
        remedy="Use fewer nodes for a job this short",
    ),
    Condition(
        "dropped",
        least=0.0,
        most=MOST_DROPPED,
        finding="{:.0%} of the steps reach no commit",
        remedy="Use a mailbox that is nearer to the nodes, so that commits arrive sooner",
    ),
    Condition(
        "waiting",
        least=0.0,
        most=MOST_WAITING,
        finding="the nodes spend {:.0%} of their time joining, syncing and leaving",
        remedy="Use a faster connection to the mailbox",
    ),
)


def conditions_in(figures: Mapping[str, float | None]) -> Iterator[str]:
    """Describe each condition that holds, with its remedy. Missing figures are not judged."""
    for condition in CONDITIONS:
        value = figures.get(condition.figure)
        if value is not None and not condition.least <= value <= condition.most:
            finding = condition.finding.format(value)
            yield f"Much of the speedup is lost, because {finding}. {condition.remedy}"


def conditions_of(speedup: Speedup | None) -> Iterator[str]:
    """Describe each condition that a run's measurements show."""
    if speedup is not None:
        yield from conditions_in(
            {each.figure: getattr(speedup, each.figure) for each in CONDITIONS}
        )
