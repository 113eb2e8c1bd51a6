"""Builds a round's record: what was merged, what was stored, and the next rounds' timing."""

import math
from typing import NamedTuple

from gradientmail.core.exchange import node_ids
from gradientmail.core.exchange.records import RoundRecord, SnapshotRecord
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.quorum import Waited
from gradientmail.core.syncer.commits import ComputedStep, StoredStep
from gradientmail.core.syncer.context import Context
from gradientmail.events import Contribution, ParametersOutOfRange, RoundCommitted
from gradientmail.features.diagnostics.round_tally import tally_after
from gradientmail.features.metrics.best import best_after
from gradientmail.features.model_state.stored_state import newest_state, state_after
from gradientmail.features.timing.controller import PeriodController
from gradientmail.features.timing.policy import NextRounds

MOST_REJECTED = 10_000
"""A record lists at most this many rejected learners, so that it stays within its size limit."""


class CollectedRound(NamedTuple):
    """A round whose collection has ended: its snapshots, its wait, and the next rounds' timing."""

    collector: Collector
    claim: int
    waited: Waited
    next_rounds: NextRounds


def time_next_rounds(
    context: Context, controller: PeriodController, collector: Collector
) -> NextRounds:
    """Choose the period, and the learners to wait for, for the rounds after this one."""
    run = context.run
    poller = context.poller
    previous = poller.commit_log.history.get(collector.round - 1)
    samples = previous.samples_so_far if previous else run.manifest.samples
    return controller.next_rounds(
        previous,
        accepted=collector.accepted,
        late=poller.snapshots.take_late(),
        live=poller.roster.live,
        own_capacity=context.capacity(),
        durations=context.measurements.durations(),
        samples_left=(run.algorithm.total_samples or math.inf) - samples,
    )


def record_of(
    context: Context, collected: CollectedRound, step: ComputedStep, stored: StoredStep
) -> RoundRecord:
    """Build the record that commits a stored outer step. Warns if a tensor was clamped."""
    collector = collected.collector
    round_number = collector.round
    schedule = context.run.schedule
    previous = context.poller.commit_log.history.get(round_number - 1)
    offers = [snapshot.best for _, snapshot in sorted(collector.accepted.items()) if snapshot.best]
    participants = collector.participants()
    merged = [collector.accepted[part.learner] for part in participants if part.scale]
    old_state = newest_state(context.run.manifest, context.poller.commit_log.history.values())
    state = state_after(old_state, (snapshot.state for snapshot in merged))
    source = state.learner if state and state != old_state else None
    record = RoundRecord(
        round=round_number,
        step=collected.next_rounds.step,
        fragment=schedule.fragment(round_number),
        version=schedule.version(round_number),
        participants=participants,
        rejected=tuple(sorted(collector.rejected.items())[:MOST_REJECTED]),
        cosine=step.cosine,
        theta=stored.theta.ref,
        outer=stored.outer.ref,
        update=stored.update,
        quorum_seconds=collected.waited.quorum_seconds,
        grace_seconds=collected.waited.grace_seconds,
        estimates=context.measurements.estimates(
            collected.next_rounds.step_seconds, collected.waited.quorum_seconds
        ),
        closed_at=context.clock.wall(),
        samples=collector.total_samples(),
        holds=collector.holding(),
        tally=tally_after(context, collector),
        run=context.exchange.run_id,
        momentum=step.momentum,
        usual=collector.usual,
        awaited=collected.next_rounds.awaited,
        period=collected.next_rounds.period,
        merger=context.learner if node_ids.is_merger(context.learner) else "",
        whole=stored.whole,
        without_momentum=step.without_momentum,
        mean=step.choice.mean,
        best=best_after(context.run, previous, offers),
        state=state,
        lacks_state=_lacks_state(previous, merged, source),
        gain=step.choice.gain,
        alone=step.choice.alone,
        damping=step.choice.damping,
        next_gain=step.measured.next_gain,
        turning=step.measured.turning,
        format=context.run.format,
    )
    if step.clamped:
        context.emit(ParametersOutOfRange(round=round_number, tensors=step.clamped))
    return record


def _lacks_state(
    previous: RoundRecord | None, merged: list[SnapshotRecord], source: str | None
) -> bool:
    """Whether the state is out of date after a round that takes a new one from ``source``.

    A refused copy is missed until a newer one, or another node's, takes its place.
    """
    refused = {snapshot.learner for snapshot in merged if snapshot.lacks_state}
    if source is not None:
        return source in refused
    return bool(refused) or (previous is not None and previous.lacks_state)


def committed(record: RoundRecord, sync_seconds: float) -> RoundCommitted:
    """The event for a record that this node has created."""
    return RoundCommitted(
        round=record.round,
        fragment=record.fragment,
        version=record.version,
        contributions=tuple(
            Contribution(
                learner=participant.learner,
                steps=participant.steps,
                tokens=participant.tokens,
                weight=participant.weight,
                scale=participant.scale,
            )
            for participant in record.participants
        ),
        rejected=record.rejected,
        cosine=record.cosine,
        quorum_seconds=record.quorum_seconds,
        grace_seconds=record.grace_seconds,
        sync_seconds=sync_seconds,
    )
