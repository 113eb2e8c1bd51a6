"""Makes one commit: takes the outer step, uploads its payloads, and builds its record."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from gradientmail.algorithm import rules
from gradientmail.algorithm.outer import FragmentState, Transition, step_of
from gradientmail.backend.base import Combination
from gradientmail.events import ParametersOutOfRange
from gradientmail.exchange import layout
from gradientmail.exchange.payload import sha256_hex
from gradientmail.exchange.records import RoundRecord, Update
from gradientmail.exchange.sealing import Payload, PayloadBuffer
from gradientmail.run import arrays_over
from gradientmail.runtime.daemon_calls import all_ended
from gradientmail.schema import TensorSpec
from gradientmail.syncer.closing.collecting import Collector
from gradientmail.syncer.closing.full_versions import FullVersionUploader
from gradientmail.syncer.closing.outer_state import CommittedState
from gradientmail.syncer.context import Context
from gradientmail.timing.policy import RoundPlan

MOST_COUNTED = 2**53
"""A run's sample count is capped at this number, so that it always fits into a record."""
MOST_REJECTED = 10_000
"""A record lists at most this many rejected learners, so that it stays within its size limit."""


@dataclass(frozen=True, slots=True)
class CollectedRound:
    """A round whose contributions are complete."""

    collector: Collector
    claim: int
    quorum_seconds: float
    grace_seconds: float
    plan: RoundPlan


@dataclass(frozen=True, slots=True)
class ComputedStep:
    """The result of a round's merge and outer step, before it is stored."""

    payloads: Mapping[str, PayloadBuffer]
    """The commit's payloads by name: ``theta``, ``outer``, and in some runs ``update``."""
    clamped: tuple[str, ...]
    """The tensors that were clamped to the range of their dtype."""
    cosine: float | None
    """The mean cosine between the deltas. This field and those below go into the record."""
    momentum: float | None
    without_momentum: bool
    mean: bool


async def make_commit(
    context: Context,
    collected: CollectedRound,
    step: ComputedStep,
    full_versions: FullVersionUploader,
) -> tuple[RoundRecord, CommittedState]:
    """Store the payloads of an outer step; return the record and the new state."""
    collector = collected.collector
    round_number = collector.round
    schedule = context.run.schedule
    payloads = await _send(context, round_number, step.payloads)
    update = None
    if "update" in payloads:
        theta_digest = await context.exchange.plain_sha256(payloads["theta"])
        update = Update(payloads["update"].ref, theta_digest)
    whole = full_versions.newest(schedule.fragment(round_number))
    if step.clamped and "theta" not in context.run.storage.stored:  # no update shows a clamp
        await full_versions.store(schedule.fragment(round_number), payloads["theta"])
        whole = schedule.version(round_number)
    record = RoundRecord(
        round=round_number,
        step=collected.plan.step,
        fragment=schedule.fragment(round_number),
        version=schedule.version(round_number),
        participants=collector.participants(),
        rejected=tuple(sorted(collector.rejected.items())[:MOST_REJECTED]),
        cosine=step.cosine,
        theta=payloads["theta"].ref,
        outer=payloads["outer"].ref,
        update=update,
        quorum_seconds=collected.quorum_seconds,
        grace_seconds=collected.grace_seconds,
        estimates=context.measurements.estimates(
            collected.plan.step_seconds, collected.quorum_seconds
        ),
        closed_at=context.clock.wall(),
        samples=_samples(context, collector),
        run=context.exchange.run_id,
        momentum=step.momentum,
        usual=collector.usual,
        awaited=collected.plan.awaited,
        period=collected.plan.period,
        merger=context.learner if layout.is_merger(context.learner) else "",
        whole=whole,
        without_momentum=step.without_momentum,
        mean=step.mean,
        bounded=context.run.manifest.bounded,
        rms=collector.fragment.has_slices,
    )
    if step.clamped:
        context.announce(ParametersOutOfRange(round=round_number, tensors=step.clamped))
    return record, CommittedState(record.version, payloads["theta"], payloads["outer"])


def takes_mean(context: Context, collector: Collector) -> bool:
    """Apply ``rules.takes_mean`` to a complete round. If half its learners leave, the run ends."""
    snapshots = collector.accepted.values()
    total = context.run.algorithm.total_samples
    if not context.run.rules.ends_with_mean or len(snapshots) < 2:
        return False
    samples = sum(snapshot.tokens for snapshot in snapshots)
    steps = max(snapshot.steps for snapshot in snapshots)
    done = _samples(context, collector) or 0
    leaving = [snapshot for snapshot in snapshots if snapshot.final]
    is_ending = 2 * len(leaving) >= len(snapshots)
    return is_ending or rules.takes_mean(samples, steps, done=done, total=total)


def compute(
    context: Context, collector: Collector, state: CommittedState, mean: bool
) -> ComputedStep:
    """Merge each tensor and take its outer step, straight into the new payloads. On a worker."""
    run = context.run
    backend = context.arithmetic
    take = context.take_for_round
    payloads = _buffers(context, collector, state)
    participants = collector.participants()
    out = {
        name: arrays_over(backend, payload.buffer, payload.layout)
        for name, payload in payloads.items()
    }
    old = state.arrays(backend)
    new = FragmentState(out["theta"], out["outer"])
    rms = collector.fragment.has_slices
    beta = run.momentum(backend, collector.round, old, participants, rms=rms)
    outer_step = run.outer_step(state.version, beta)
    final = collector.all_final
    clamped = list[str]()

    def move(spec: TensorSpec, delta: Combination) -> None:
        change = Transition(old, {spec.name: delta}, new, out.get("update", {}), final)
        take_step = step_of(outer_step, spec, run.averaged)
        clamped_now = take_step(backend, [spec], change, take)
        clamped.extend(clamped_now)

    deltas = (
        (participant, collector.payloads[participant.learner]) for participant in participants
    )
    merge = run.merge(
        backend,
        deltas,
        take,
        theta=old.theta,
        commits=state.version,
        mean=mean,
        bounded=run.manifest.bounded,
        rms=rms,
    )
    cosine = merge.run(collector.fragment.specs, move)
    without_momentum = state.version > 0 and state.outer is None
    return ComputedStep(payloads, tuple(sorted(clamped)), cosine, beta, without_momentum, mean)


def _buffers(
    context: Context, collector: Collector, state: CommittedState
) -> dict[str, PayloadBuffer]:
    """The new payloads. The outer state overwrites the old one, if nothing else reads that."""
    fragment = collector.fragment
    old = state.outer
    reused = {"outer": state.spare}
    if old and old.is_exclusive and old.slots == fragment.outer.slots and not collector.all_final:
        context.exchange.forget(old)
        reused["outer"] = old.buffer
    layouts = {"outer": fragment.outer, "theta": fragment.theta, "update": fragment.update}
    return {
        name: PayloadBuffer(
            reused.get(name) or payload_layout.blank(context.take_for_round), payload_layout
        )
        for name, payload_layout in layouts.items()
        if payload_layout is not None
    }


async def _send(
    context: Context, round_number: int, payloads: Mapping[str, PayloadBuffer]
) -> dict[str, Payload]:
    """Upload the payloads that the run stores, and hold the others."""
    exchange = context.exchange
    key_of = partial(layout.round_blob_key, round_number)

    async def store(name: str) -> dict[str, Payload]:
        sealed = await exchange.seal(payloads[name], key_of, context.take_for_round)
        return {name: await context.store(sealed)}

    async def keep() -> dict[str, Payload]:
        theta_digest = await exchange.sha256(payloads["theta"].buffer)
        # No other node ever reads a thin run's outer state, so it needs only a name of its own.
        digests = {"theta": theta_digest, "outer": sha256_hex(theta_digest.encode())}
        return {
            name: exchange.keep(payloads[name], key_of, digest) for name, digest in digests.items()
        }

    jobs = [store(name) for name in payloads if name in context.run.storage.stored]
    if len(jobs) < len(payloads):
        jobs.append(keep())
    sent: dict[str, Payload] = {}
    for result in await all_ended(jobs):
        sent.update(result)
    return sent


def _samples(context: Context, collector: Collector) -> int | None:
    """The run's total of samples, including this round; None if the last record has no total.

    For each contributor, the total grows by the steps since its previous contribution, multiplied
    by its current samples per step. If the contributor has restarted or has no recent contribution,
    the total grows by the samples in its snapshot.

    Only merged steps count. So a delta that the guard leaves out adds nothing. A learner that is
    too slow to be waited for misses most fragments, and adds only this fragment's share.
    """
    progress = context.watch.progress
    total = context.run.manifest.samples if progress.latest is None else progress.latest.samples
    if total is None:
        return None
    uncounted = {part.learner: part for part in collector.participants() if part.scale}
    period = progress.latest.period if progress.latest else None
    for learner in uncounted.keys() & (period.too_slow if period else ()):
        total += uncounted.pop(learner).tokens // len(context.run.fragments)
    for round_number in sorted(progress.history, reverse=True):
        if not uncounted:
            break
        for earlier in progress.history[round_number].participants:
            part = uncounted.pop(earlier.learner, None)
            if part is not None:
                steps = part.local_step - earlier.local_step  # negative after a restart
                total += part.tokens * steps // part.steps if steps >= 0 else part.tokens
    return min(total + sum(part.tokens for part in uncounted.values()), MOST_COUNTED)
