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
from gradientmail.exchange.sealing import Payload, Sealing
from gradientmail.run import arrays_over
from gradientmail.runtime.daemon_calls import all_ended
from gradientmail.schema import TensorSpec
from gradientmail.syncer.closing.collecting import Collector
from gradientmail.syncer.closing.outer_state import Held
from gradientmail.syncer.closing.wholes import Wholes
from gradientmail.syncer.context import Context
from gradientmail.timing.policy import RoundPlan

MOST_COUNTED = 2**53
"""A run's sample count is capped at this number, so that it always fits into a record."""
MOST_REJECTED = 10_000
"""A record lists at most this many rejected learners, so that it stays within its size limit."""


@dataclass(frozen=True, slots=True)
class Closing:
    """A round whose contributions are complete."""

    collector: Collector
    claim: int
    quorum_seconds: float
    grace_seconds: float
    timing: RoundPlan


@dataclass(frozen=True, slots=True)
class Step:
    """An outer step that is computed."""

    payloads: Mapping[str, Sealing]
    """``theta``, ``outer`` and perhaps ``update``."""
    clamped: tuple[str, ...]
    cosine: float | None
    momentum: float | None
    without_momentum: bool
    mean: bool


async def make_commit(
    context: Context, closing: Closing, step: Step, wholes: Wholes
) -> tuple[RoundRecord, Held]:
    """Store the payloads of an outer step; return the record and the new state."""
    collector, number, schedule = closing.collector, closing.collector.number, context.run.schedule
    payloads, update = await _send(context, number, step.payloads), None
    if "update" in payloads:
        update = Update(
            payloads["update"].ref, await context.exchange.plain_sha256(payloads["theta"])
        )
    whole = wholes.newest(schedule.fragment(number))
    if step.clamped and "theta" not in context.run.storage.stored:  # no update shows a clamp
        await wholes.store(schedule.fragment(number), payloads["theta"])
        whole = schedule.version(number)
    record = RoundRecord(
        round=number,
        step=closing.timing.step,
        fragment=schedule.fragment(number),
        version=schedule.version(number),
        participants=collector.participants(),
        rejected=tuple(sorted(collector.rejected.items())[:MOST_REJECTED]),
        cosine=step.cosine,
        theta=payloads["theta"].ref,
        outer=payloads["outer"].ref,
        update=update,
        quorum_seconds=closing.quorum_seconds,
        grace_seconds=closing.grace_seconds,
        estimates=context.measurements.estimates(
            closing.timing.step_seconds, closing.quorum_seconds
        ),
        closed_at=context.clock.wall(),
        samples=_samples(context, collector),
        run=context.exchange.run_id,
        momentum=step.momentum,
        usual=collector.usual,
        awaited=closing.timing.awaited,
        period=closing.timing.period,
        merger=context.learner if layout.is_merger(context.learner) else "",
        whole=whole,
        without_momentum=step.without_momentum,
        mean=step.mean,
        bounded=context.run.manifest.bounded,
    )
    if step.clamped:
        context.announce(ParametersOutOfRange(round=number, tensors=step.clamped))
    return record, Held(record.version, payloads["theta"], payloads["outer"])


def takes_mean(context: Context, collector: Collector) -> bool:
    """Apply ``rules.takes_mean`` to a complete round. If half its learners leave, the run ends."""
    found, total = collector.accepted.values(), context.run.algorithm.total_samples
    if not context.run.rules.ends_with_mean or len(found) < 2:
        return False
    samples, steps = sum(one.tokens for one in found), max(one.steps for one in found)
    done = _samples(context, collector) or 0
    is_ending = 2 * sum(one.final for one in found) >= len(found)
    return is_ending or rules.takes_mean(samples, steps, done=done, total=total)


def compute(context: Context, collector: Collector, state: Held, mean: bool) -> Step:
    """Merge each tensor and take its outer step, straight into the new payloads. On a worker."""
    run, backend, take = context.run, context.arithmetic, context.take_for_round
    payloads, parts = _buffers(context, collector, state), collector.participants()
    out = {name: arrays_over(backend, one.buffer, one.layout) for name, one in payloads.items()}
    old, new = state.arrays(backend), FragmentState(out["theta"], out["outer"])
    beta = run.momentum(backend, collector.number, old, parts)
    trained, final, clamped = run.outer_step(state.version, beta), collector.all_final, list[str]()

    def move(spec: TensorSpec, delta: Combination) -> None:
        change = Transition(old, {spec.name: delta}, new, out.get("update", {}), final)
        clamped.extend(step_of(trained, spec, run.averaged)(backend, [spec], change, take))

    deltas = ((one, collector.payloads[one.learner]) for one in parts)
    merge = run.merge(
        backend,
        deltas,
        take,
        theta=old.theta,
        commits=state.version,
        mean=mean,
        bounded=run.manifest.bounded,
    )
    cosine = merge.run(collector.fragment.specs, move)
    without_momentum = state.version > 0 and state.outer is None
    return Step(payloads, tuple(sorted(clamped)), cosine, beta, without_momentum, mean)


def _buffers(context: Context, collector: Collector, state: Held) -> dict[str, Sealing]:
    """The new payloads. The outer state overwrites the old one, if nothing else reads that."""
    fragment, old, over = collector.fragment, state.outer, {"outer": state.spare}
    if old and old.sole and old.slots == fragment.outer.slots and not collector.all_final:
        context.exchange.forget(old)
        over["outer"] = old.buffer
    layouts = {"outer": fragment.outer, "theta": fragment.theta, "update": fragment.update}
    return {
        name: Sealing(over.get(name) or form.blank(context.take_for_round), form)
        for name, form in layouts.items()
        if form is not None
    }


async def _send(
    context: Context, number: int, payloads: Mapping[str, Sealing]
) -> dict[str, Payload]:
    """Upload the payloads that the run stores, and hold the others."""
    exchange, key_of = context.exchange, partial(layout.round_blob_key, number)

    async def store(name: str) -> dict[str, Payload]:
        sealed = await exchange.seal(payloads[name], key_of, context.take_for_round)
        return {name: await context.store(sealed)}

    async def keep() -> dict[str, Payload]:
        digest = await exchange.sha256(payloads["theta"].buffer)
        # No other node ever reads a thin run's outer state, so it needs only a name of its own.
        digests = {"theta": digest, "outer": sha256_hex(digest.encode())}
        return {name: exchange.keep(payloads[name], key_of, one) for name, one in digests.items()}

    stored = [store(name) for name in payloads if name in context.run.storage.stored]
    sent = await all_ended(stored if len(stored) == len(payloads) else [*stored, keep()])
    return {name: payload for some in sent for name, payload in some.items()}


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
    left = {one.learner: one for one in collector.participants() if one.scale}
    period = progress.latest.period if progress.latest else None
    for learner in left.keys() & (period.too_slow if period else ()):
        total += left.pop(learner).tokens // len(context.run.fragments)
    for number in sorted(progress.history, reverse=True):
        for earlier in progress.history[number].participants if left else ():
            if (now := left.pop(earlier.learner, None)) is not None:
                steps = now.local_step - earlier.local_step  # negative after a restart
                total += now.tokens * steps // now.steps if steps >= 0 else now.tokens
    return min(total + sum(now.tokens for now in left.values()), MOST_COUNTED)
