"""Merges a round's pseudo-gradients (deltas), and takes the outer step.

The run's recipe decides how. The formulas are in ``algorithm/merge.py`` and ``algorithm/outer.py``.
"""

import math

from gradientmail.backend.base import Array, Backend, Combination
from gradientmail.core.algorithm.outer import FragmentState, Transition, step_of
from gradientmail.core.exchange.sealing import PayloadBuffer
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.outer_state import CommittedState
from gradientmail.core.syncer.commits import ComputedStep
from gradientmail.core.syncer.context import Context
from gradientmail.features.options import rules
from gradientmail.features.recipes.base import History, Measured, Round, Signal
from gradientmail.node.run import arrays_over
from gradientmail.utils.schema import TensorSpec


def history_of(context: Context, collector: Collector) -> History:
    """Return what the newest known record of each fragment says about this round's step."""
    newest = [context.poller.commit_log.newest(one.index) for one in context.run.fragments]
    sources = [newest[index] for index in context.run.measured_by]
    measured = [Measured(one.next_gain, one.turning) if one else Measured() for one in sources]
    was_alone = all(record.alone for record in newest if record)
    return History(
        is_alone=was_alone and len(collector.accepted) == 1,
        is_ending=_is_ending(context, collector),
        own=measured[collector.fragment.index],
        fragments=measured,
    )


def _is_ending(context: Context, collector: Collector) -> bool:
    """Whether several learners contribute, and the run ends soon or half of them are leaving."""
    snapshots = collector.accepted.values()
    if len(snapshots) < 2:
        return False
    samples = sum(snapshot.tokens for snapshot in snapshots)
    steps = max(snapshot.steps for snapshot in snapshots)
    done = collector.total_samples()
    total = context.run.algorithm.total_samples
    leaving = [snapshot for snapshot in snapshots if snapshot.final]
    are_leaving = 2 * len(leaving) >= len(snapshots)
    return are_leaving or rules.is_ending(samples, steps, done=done, total=total)


def compute(
    context: Context, collector: Collector, state: CommittedState, history: History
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
    merged = [participant for participant in participants if participant.scale]
    choice = run.recipe.choose(history, merged)
    facts = Round(state.version, merged, choice)
    beta = run.momentum(backend, collector.fragment, facts, old, merged)
    outer_step = run.outer_step(facts, beta)
    has_own_gain = collector.fragment.index in run.measured_by
    is_measured = run.recipe.measures and has_own_gain and len(merged) > 1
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
    merge = run.merge(backend, deltas, take, facts, theta=old.theta)
    cosines = merge.run(collector.fragment.specs, move, _spare(payloads["theta"]))
    without_momentum = state.version > 0 and state.outer is None
    measured = Measured(history.own.next_gain)
    with_momentum = agreement.cosine()
    if cosines is not None and with_momentum is not None:
        repeats = any(snapshot.repeats for snapshot in collector.accepted.values())
        signal = Signal(with_momentum, cosines.trained, outer_step.momentum, repeats)
        measured = run.recipe.measure(facts, history.own, signal)
    cosine = None if cosines is None else cosines.whole
    return ComputedStep(
        payloads, tuple(sorted(clamped)), cosine, beta, without_momentum, choice, measured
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
