"""``Pacing``: whom an aggregator waits for, when its rounds are due, and who succeeds it."""

from typing import NamedTuple

from gradientmail.core.exchange.records import Fields, RoundRecord
from gradientmail.core.syncer import waits
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.election import RoundClaim
from gradientmail.core.syncer.context import Context

# ruff: noqa: ARG002 - the defaults ignore what features need


class RoundTiming(NamedTuple):
    """What a round's record says about time."""

    step: int
    step_seconds: float | None
    fields: Fields


class Pacing:
    """One term's decisions about time. By default it follows the schedule, and keeps the role."""

    def __init__(self, context: Context, claim: RoundClaim) -> None:
        """``claim`` is that of the term's first round."""
        self._context = context

    def expected(self, missing: set[str]) -> set[str]:
        """The ``missing`` learners that a round still waits for."""
        return missing

    def timing(self, collector: Collector) -> RoundTiming:
        """Time a round that is about to be committed."""
        step = self._context.run.schedule.due_step(collector.round)
        return RoundTiming(step, waits.mean_step(collector.accepted.values()), {})

    def successor(self, record: RoundRecord, collector: Collector) -> str | None:
        """The node that should close the round after this commit; None for this one."""
        return None
