"""Merges a round's pseudo-gradients (deltas), and takes the outer step.

The formulas are in ``algorithm/merge.py`` and ``algorithm/outer.py``.
"""

import math
from typing import NamedTuple

from gradientmail.algorithm import gain, rules
from gradientmail.algorithm.outer import FragmentState, Transition, step_of
from gradientmail.backend.base import Array, Backend, Combination
from gradientmail.exchange.sealing import PayloadBuffer
from gradientmail.node.run import arrays_over
from gradientmail.node.syncer.aggregation.collector import Collector
from gradientmail.node.syncer.aggregation.outer_state import CommittedState
from gradientmail.node.syncer.commits.base import ComputedStep
from gradientmail.node.syncer.context import Context
from gradientmail.utils.schema import TensorSpec


class StepChoice(NamedTuple):
    """What the run's history decides about an outer step. ``RoundRecord`` explains the fields."""

    mean: bool
    alone: bool
    gain: float = 1.0
    own_gain: float = 1.0
    """The ``next_gain`` of the fragment's last record."""


def choose_step(context: Context, collector: Collector) -> StepChoice:
    """Choose a round's kind of step, by the newest known record of each fragment."""
    run = context.run
    newest = [context.poller.commit_log.newest(fragment.index) for fragment in run.fragments]
    was_alone = all(record.alone for record in newest if record)
    alone = run.rules.follows_lone_node and was_alone and len(collector.accepted) == 1
    mean = takes_mean(context, collector)
    if not run.rules.measures_gain:
        return StepChoice(mean, alone)
    gains = [record.next_gain if record else 1.0 for record in newest]
    own = gains[collector.fragment.index]
    applied = 1.0 if mean else gain.applied_gain(own, gains, _merged_samples(collector))
    return StepChoice(mean, alone, applied, own)


def _merged_samples(collector: Collector) -> list[int]:
    return [part.tokens for part in collector.participants() if part.scale]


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
    context: Context, collector: Collector, state: CommittedState, choice: StepChoice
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
    beta = run.momentum(backend, collector.round, old, participants, rms=rms, alone=choice.alone)
    outer_step = run.outer_step(state.version, beta, gain=choice.gain, alone=choice.alone)
    samples = _merged_samples(collector)
    is_measured = run.rules.measures_gain and len(samples) > 1
    agreement = _Agreement(backend)
    final = collector.all_final
    clamped = list[str]()

    def move(spec: TensorSpec, delta: Combination) -> None:
        if is_measured and spec.name not in run.averaged:
            agreement.add(delta, old.momentum(spec.name))  # the step may overwrite both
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
        mean=choice.mean,
        bounded=run.manifest.bounded,
        rms=rms,
    )
    cosine = merge.run(collector.fragment.specs, move, _spare(payloads["theta"]))
    without_momentum = state.version > 0 and state.outer is None
    next_gain = choice.own_gain
    if cosine is not None and (measured := agreement.cosine()) is not None:
        steps = sum(participant.merged_steps for participant in participants)
        next_gain = gain.next_gain(
            next_gain, agreement=measured, cosine=cosine, samples=samples, steps=steps
        )
    return ComputedStep(
        payloads,
        tuple(sorted(clamped)),
        cosine,
        beta,
        without_momentum,
        choice.mean,
        choice.gain,
        next_gain,
        choice.alone,
    )


class _Agreement:
    """Measures the cosine between a fragment's merged delta and its momentum, on any threads."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._sums: list[tuple[float, float, float]] = []
        """For each tensor: the dot product, and the sums of squares of delta and momentum."""

    def add(self, delta: Combination, momentum: Array | None) -> None:
        """Add a tensor. A merge rule returns its delta as one term, or as none if it is zero."""
        if momentum is None:
            return
        for factor, array in delta:
            product, squares = self._backend.dot_squares(momentum, array)
            momentum_squares = self._backend.sum_of_squares(momentum)
            self._sums.append((factor * product, factor * factor * squares, momentum_squares))

    def cosine(self) -> float | None:
        """Return the cosine; None if either side is zero or not finite."""
        if not self._sums:
            return None
        columns = zip(*sorted(self._sums), strict=True)
        product, squares, momentum_squares = (sum(column, 0.0) for column in columns)
        norms = math.sqrt(squares * momentum_squares)
        return product / norms if 0 < norms < math.inf else None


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
