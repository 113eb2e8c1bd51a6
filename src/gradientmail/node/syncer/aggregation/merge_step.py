"""Merges a round's pseudo-gradients (deltas), and takes the outer step.

The formulas are in ``algorithm/merge.py`` and ``algorithm/outer.py``.
"""

from gradientmail.algorithm import rules
from gradientmail.algorithm.outer import FragmentState, Transition, step_of
from gradientmail.backend.base import Combination
from gradientmail.exchange.sealing import PayloadBuffer
from gradientmail.node.run import arrays_over
from gradientmail.node.syncer.aggregation.collector import Collector
from gradientmail.node.syncer.aggregation.outer_state import CommittedState
from gradientmail.node.syncer.commits.base import ComputedStep
from gradientmail.node.syncer.context import Context
from gradientmail.utils.schema import TensorSpec


def takes_mean(context: Context, collector: Collector) -> bool:
    """Whether this round uses the plain weighted mean, as the end of a run does.

    That is decided by ``rules.takes_mean``, or because at least half of the learners are leaving.
    """
    snapshots = collector.accepted.values()
    total = context.run.algorithm.total_samples
    if not context.run.rules.ends_with_mean or len(snapshots) < 2:
        return False
    samples = sum(snapshot.tokens for snapshot in snapshots)
    steps = max(snapshot.steps for snapshot in snapshots)
    done = collector.total_samples() or 0
    leaving = [snapshot for snapshot in snapshots if snapshot.final]
    is_ending = 2 * len(leaving) >= len(snapshots)
    return is_ending or rules.takes_mean(samples, steps, done=done, total=total)


def compute(
    context: Context, collector: Collector, state: CommittedState, mean: bool
) -> ComputedStep:
    """Merge each tensor's deltas and apply the outer step. Runs on a worker thread.

    The results are written directly into the buffers of the new payloads.
    """
    run = context.run
    backend = context.arithmetic
    take = context.memory.take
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
    cosine = merge.run(collector.fragment.specs, move, _spare(payloads["theta"]))
    without_momentum = state.version > 0 and state.outer is None
    return ComputedStep(payloads, tuple(sorted(clamped)), cosine, beta, without_momentum, mean)


def _spare(theta: PayloadBuffer) -> dict[str, memoryview]:
    """Return the F32 tensors of the new parameters, in which their deltas can be summed.

    The outer step reads each element of a merged delta before it writes that of the parameter.
    """
    return {
        name: theta.buffer[slot.start : slot.stop]
        for name, slot in theta.layout.slots.items()
        if slot.dtype == "F32"
    }


def _buffers(
    context: Context, collector: Collector, state: CommittedState
) -> dict[str, PayloadBuffer]:
    """Allocate the new payloads. The outer state reuses its old buffer if that is not shared."""
    fragment = collector.fragment
    old = state.outer
    reused = {"outer": state.spare}
    if old and old.is_exclusive and old.slots == fragment.outer.slots and not collector.all_final:
        context.payloads.forget(old)
        reused["outer"] = old.buffer
    layouts = {"outer": fragment.outer, "theta": fragment.theta, "update": fragment.update}
    return {
        name: PayloadBuffer(
            reused.get(name) or payload_layout.blank(context.memory.take), payload_layout
        )
        for name, payload_layout in layouts.items()
        if payload_layout is not None
    }
