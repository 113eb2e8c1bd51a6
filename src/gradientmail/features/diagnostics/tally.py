"""The measurements of where the nodes' time goes. They are only for people.

Each snapshot carries its node's ``Timesheet``. The aggregator adds these to the ``Tally`` of the
previous round, so a run's newest record sums up all of its history, including nodes that are gone.
"""

from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.fields import integer, number, text, wrong
from gradientmail.core.exchange.node_ids import is_learner_id

LARGEST = 1e18
"""No measurement or sum exceeds this, so that sums and products of them stay finite."""


def _amount(value: object, where: str) -> float:
    found = number(value, where)
    if found > LARGEST:
        raise wrong(where, value, f"at most {LARGEST:g}")
    return found


def stored_amount(value: float) -> float:
    """Return ``value`` within the range that readers accept, and without needless digits."""
    return float(f"{min(max(value, 0.0), LARGEST):.9g}")


_Amount = Annotated[float, _amount]


@dataclass(frozen=True, slots=True)
class Timesheet:
    """One node's speed, and its time outside of training steps, as its snapshots report them."""

    since: _Amount
    """When it began to join, in seconds since 1970."""
    speed: _Amount
    """Its samples per second while it makes ordinary steps; 0 until that is measured."""
    pauses: _Amount
    """Its seconds so far for the script's other work, such as evaluations."""
    waited: _Amount
    """Its seconds for joining and syncing, as far as no earlier round has counted them."""


@dataclass(frozen=True, slots=True)
class Tally:
    """A run's totals of time and samples over all rounds so far, from which its speedup follows."""

    seconds: _Amount = 0.0
    """The time during which the run had nodes."""
    rounds: Annotated[int, integer()] = 0
    """The rounds, without those in which all nodes were leaving."""
    nodes: Annotated[int, integer()] = 0
    """The most nodes in one round."""
    made: _Amount = 0.0
    """The samples that the nodes have trained on."""
    merged: _Amount = 0.0
    """The samples that commits hold, as a mean over the fragments."""
    waited: _Amount = 0.0
    """The samples that the nodes could have trained on while they waited."""
    fastest: Annotated[str, text(is_learner_id, "a learner id")] = ""
    """The node with the highest ``speed``. That and ``pauses`` are from its last timesheet."""
    speed: _Amount = 0.0
    pauses: _Amount = 0.0
