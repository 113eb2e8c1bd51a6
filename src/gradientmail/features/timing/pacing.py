"""Reports each node's speeds in its snapshots, and times the rounds by those reports."""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import override

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange import node_ids
from gradientmail.core.exchange.records import Fields, RoundRecord
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.election import RoundClaim
from gradientmail.core.syncer.aggregation.pacing import Pacing, RoundTiming
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.plugins import HandOver, Resign
from gradientmail.events import HandedOver
from gradientmail.features.job.fields import JobManifest, JobRound
from gradientmail.features.timing.controller import PeriodController
from gradientmail.features.timing.fields import TimedRound, TimedSnapshot
from gradientmail.features.timing.loop_load import LoopCosts
from gradientmail.features.timing.period import Capacity, Traffic
from gradientmail.features.timing.policy import TimingPolicy
from gradientmail.features.timing.succession import Succession


def own_capacity(context: Context) -> Capacity:
    """Return this node's measured bandwidth, poll interval and compute time per round."""
    measurements = context.measurements
    return Capacity(
        uplink=measurements.uplink.rate or math.inf,
        downlink=measurements.downlink.rate or math.inf,
        poll=context.poller.shortest_poll,
        arithmetic=measurements.worker.per_round,
    )


class SpeedReport:
    """Adds to each snapshot what the aggregator needs to choose the sync interval."""

    def __init__(
        self, context: Context, policy: TimingPolicy, costs: LoopCosts, *, is_billed: bool
    ) -> None:
        self._context = context
        self._weighs_costs = policy.weighs_costs
        self._costs = costs
        self._is_billed = is_billed

    def note_snapshot(self, _outgoing: Outgoing) -> None:
        """Begin to measure the background's work on another snapshot."""
        self._costs.began_snapshot(len(self._context.run.fragments))

    def snapshot_fields(self, upload_seconds: float | None) -> Fields:
        """Return this node's bandwidths and, if they can lengthen the sync interval, its costs."""
        context = self._context
        speeds = {
            "upload_seconds": upload_seconds,
            "uplink": context.measurements.uplink.rate,
            "downlink": context.measurements.downlink.rate,
            "remote": context.settings.is_remote,
            "billed": self._is_billed,
        }
        if not self._weighs_costs:
            return speeds
        work = context.measurements.worker.per_round
        # On a busy host, that work lasts longer than its CPU time, and so does what it displaces.
        background = max(self._costs.background_seconds, work)
        return speeds | {
            "poll_seconds": context.poller.shortest_poll,
            "copy_seconds": self._costs.load.overhead(background),
            "work_seconds": work,
        }


class MeasuredPacing(Pacing):
    """Lets a ``PeriodController`` time the rounds, by the speeds that the nodes report."""

    def __init__(
        self,
        context: Context,
        claim: RoundClaim,
        *,
        policy: TimingPolicy,
        is_billed: bool,
        least_round: Callable[[], float],
    ) -> None:
        """``least_round`` returns the seconds that the budget of requests needs for a round."""
        super().__init__(context, claim)
        self._least_round = least_round
        self._run = ConfiguredRun.of(context.run)
        latest = context.poller.commit_log.latest
        latest = TimedRound.of_optional(latest)
        self._controller = PeriodController(policy, context.learner, latest, is_billed=is_billed)

    @override
    def expected(self, missing: set[str]) -> set[str]:
        return self._controller.expected(missing)

    @override
    def timing(self, collector: Collector) -> RoundTiming:
        context = self.context
        previous = collector.previous
        samples = (
            JobRound.of(previous).samples_so_far
            if previous
            else JobManifest.of(self._run.manifest).samples
        )
        chosen = self._controller.next_rounds(
            TimedRound.of_optional(previous),
            accepted=_reports(collector),
            late=map(TimedSnapshot.of, context.poller.snapshots.take_late()),
            live=context.poller.roster.live,
            own_capacity=replace(own_capacity(context), quota=self._least_round()),
            durations=context.measurements.durations(),
            samples_left=(self._run.algorithm.total_samples or math.inf) - samples,
        )
        merger = context.learner if node_ids.is_merger(context.learner) else ""
        fields = {"awaited": chosen.awaited, "period": chosen.period, "merger": merger}
        return RoundTiming(chosen.step, chosen.step_seconds, fields)


def succession(context: Context, claim: RoundClaim, *, traffic: Traffic) -> Resign:
    """Return the function that chooses the successor of an aggregator that begins at ``claim``."""
    latest = TimedRound.of_optional(context.poller.commit_log.latest)
    choice = Succession(
        ConfiguredRun.of(context.run),
        traffic,
        context.learner,
        context.poller.roster,
        predecessor=latest.merger if latest and claim.attempt == 1 else "",
        is_remote=context.settings.is_remote,
    )

    async def hand_over(round_number: int, successor: str) -> str | None:
        if not await context.exchange.claim(round_number, 1, successor):
            return None
        context.emit(HandedOver(round=round_number, successor=successor))
        return successor

    def resign(record: RoundRecord, collector: Collector) -> HandOver | None:
        successor = choice.choose(TimedRound.of(record), _reports(collector), own_capacity(context))
        return None if successor is None else partial(hand_over, record.round + 1, successor)

    return resign


def _reports(collector: Collector) -> dict[str, TimedSnapshot]:
    return {learner: TimedSnapshot.of(record) for learner, record in collector.accepted.items()}
