"""``Pacing``: which nodes an aggregator waits for, and what its records say about time."""

from typing import NamedTuple

from gradientmail.core.exchange.records import Fields
from gradientmail.core.syncer import waits
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.election import RoundClaim
from gradientmail.core.syncer.context import Context

# ruff: noqa: ARG002 - the defaults ignore what features need


class RoundTiming(NamedTuple):
    """The part of a round's record from which nodes derive their timeouts."""

    step: int
    """The run's step at which the round was due."""
    step_seconds: float | None
    """The nodes' mean time for a step; None if no snapshot reports one."""
    fields: Fields
    """Further fields for the record."""


class Pacing:
    """Times one aggregator's rounds. By default they follow the schedule, and await all nodes."""

    def __init__(self, context: Context, claim: RoundClaim) -> None:
        """``claim`` is that of the first round that this aggregator closes."""
        self.context = context

    def expected(self, missing: set[str]) -> set[str]:
        """Return those of the ``missing`` learners that a round should wait for."""
        return missing

    def timing(self, collector: Collector) -> RoundTiming:
        """Return the timing for the record of a merged round. It is called once for each."""
        step = self.context.run.schedule.due_step(collector.round)
        return RoundTiming(step, waits.mean_step(collector.accepted.values()), {})
