"""Builds a round's record: what was merged, what was stored, and what the features add."""

from typing import NamedTuple

from gradientmail.core.algorithm.merge import contribution_weight
from gradientmail.core.exchange.records import Participant, RoundRecord
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.pacing import RoundTiming
from gradientmail.core.syncer.aggregation.quorum import Waited
from gradientmail.core.syncer.commits import ComputedStep, StoredStep
from gradientmail.core.syncer.plugins import Plugins, joined
from gradientmail.events import Contribution, ParametersOutOfRange, RoundCommitted

MOST_REJECTED = 10_000
"""A record lists at most this many rejected learners, so that it stays within its size limit."""


class CollectedRound(NamedTuple):
    """A round whose collection has ended: its snapshots, its wait, and its timing."""

    collector: Collector
    claim: int
    """The number of the aggregator's claim on the round, counted from 1."""
    waited: Waited
    timing: RoundTiming


def participants_of(collector: Collector, plugins: Plugins) -> list[Participant]:
    """Return the entries of the accepted snapshots for the round's record, sorted by learner."""
    return [
        collector.context.exchange.types.participant(
            learner=learner,
            local_step=snapshot.local_step,
            steps=snapshot.steps,
            tokens=snapshot.tokens,
            weight=contribution_weight(snapshot.tokens, snapshot.steps),
            final=snapshot.final,
            **joined(fields(collector, snapshot) for fields in plugins.participant_fields),
        )
        for learner, snapshot in sorted(collector.accepted.items())
    ]


def record_of(
    collected: CollectedRound, step: ComputedStep, stored: StoredStep, plugins: Plugins
) -> RoundRecord:
    """Build the record that commits a stored outer step. Warns if a tensor was clamped."""
    collector, _, waited, timing = collected
    context = collector.context
    if step.clamped:
        context.emit(ParametersOutOfRange(round=collector.round, tensors=step.clamped))
    return context.exchange.types.round(
        round=collector.round,
        step=timing.step,
        fragment=collector.fragment.index,
        version=collector.base_version + 1,
        participants=collector.participants,
        rejected=tuple(sorted(collector.rejected.items())[:MOST_REJECTED]),
        cosine=step.cosine,
        theta=stored.theta.ref,
        outer=stored.outer.ref,
        update=stored.update,
        quorum_seconds=waited.quorum_seconds,
        grace_seconds=waited.grace_seconds,
        estimates=context.measurements.estimates(timing.step_seconds, waited.quorum_seconds),
        run=context.exchange.run_id,
        **joined([timing.fields, step.fields, stored.fields]),
        **joined(fields(collector) for fields in plugins.round_fields),
    )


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
                scale=participant.merged_share,
            )
            for participant in record.participants
        ),
        rejected=record.rejected,
        cosine=record.cosine,
        quorum_seconds=record.quorum_seconds,
        grace_seconds=record.grace_seconds,
        sync_seconds=sync_seconds,
    )
