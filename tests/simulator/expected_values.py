"""Computes what a simulation's pseudo-gradients (deltas), buffers and grants should be.

It uses the formats' definitions and plain sums, and is independent of the nodes' code in
``node/syncer/deltas.py``, ``algorithm/merge.py`` and ``algorithm/outer.py``.
"""

import math
import operator
from collections.abc import Iterator, Mapping

from tests.simulator.vector_formats import numbers_of, write_numbers

from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.run import Fragment
from gradientmail.core.syncer.aggregation.outer_state import CommittedState
from gradientmail.features.sharding.cursors import Cursor
from gradientmail.node.records import ExtendedRound, ExtendedSnapshot
from gradientmail.node.run import ExtendedRun
from gradientmail.verification.reading import memory

LENGTHENING = {"F8_E4M3": 1.0 + 2.0**-4, "F4": 1.2}
"""The largest factor by which rounding may increase a pseudo-gradient's norm, by format.

Rounding can raise the largest magnitude in a tensor or block by at most this factor, and no other
value ends up above that magnitude. In E4M3, the increase is at most a sixteenth. In E2M1 (F4), the
worst case is a value just over 5 that rounds to 6.
"""
ROUNDING = 1e-5
"""The relative error allowed in an averaged buffer, since a commit computes its sums in fp32."""


def expected_delta(run: ExtendedRun, outgoing: Outgoing) -> memoryview:
    """The bytes that a snapshot's payload must have: ``anchor − θ`` in fp32, rounded once."""
    fragment = run.fragments[outgoing.fragment]
    payload = PayloadBuffer(fragment.delta.blank(memory), fragment.delta)
    anchor = fragment.theta_in(outgoing.anchor.payload)
    theta = fragment.theta_in(PayloadBuffer(outgoing.copy.buffer, fragment.theta))
    for name, out in fragment.delta_in(payload).items():
        write_numbers(out, map(operator.sub, numbers_of(anchor[name]), numbers_of(theta[name])))
    return payload.buffer


def delta_numbers(fragment: Fragment, delta: Payload) -> dict[str, list[float]]:
    """Decode a pseudo-gradient's payload."""
    return {name: numbers_of(tensor) for name, tensor in fragment.delta_in(delta).items()}


def delta_fault(
    run: ExtendedRun, record: ExtendedSnapshot, delta: Payload, most_a_step: float
) -> tuple[str, str] | None:
    """Return the invariant that a pseudo-gradient violates, with a description; else None.

    ``most_a_step`` is the largest change that one step of the node can make to a value.
    """
    fragment = run.fragments[run.schedule.fragment(record.round)]
    decoded = delta_numbers(fragment, delta)
    square = sum(math.sumprod(row, row) for row in decoded.values())
    count = sum(spec.count for spec in fragment.specs)
    longer = 1.01 * LENGTHENING.get(run.algorithm.delta_dtype or "", 1.0)
    furthest = longer * most_a_step * record.steps * math.sqrt(count)
    if not math.isfinite(square):
        return "snapshots", "its delta is not finite"
    if math.sqrt(square) > furthest and not run.algorithm.mixing:
        length = f"{math.sqrt(square):g} long, but {record.steps} steps can move {furthest:g}"
        return "deltas", f"its delta is {length} at most"
    return None


def buffer_faults(
    run: ExtendedRun,
    record: ExtendedRound,
    deltas: Mapping[str, Payload],
    before: CommittedState,
    after: CommittedState,
) -> Iterator[str]:
    """Describe each buffer whose master did not move by the weighted mean of ``deltas``."""
    fragment = run.fragments[record.fragment]
    names = [spec.name for spec in fragment.specs if spec.name in run.averaged]
    if not names or any(part.steps <= 0 for part in record.participants):
        return  # no buffers, or a violation that is reported elsewhere
    weights = {part.learner: part.weight if part.scale else 0.0 for part in record.participants}
    total_weight = sum(weights.values()) or 1.0
    decoded = {learner: delta_numbers(fragment, delta) for learner, delta in deltas.items()}
    old_state = before.tensors(fragment)
    new_state = after.tensors(fragment)
    for name in names:
        if name in run.exact or run.algorithm.commit_dtype in (None, "F32"):
            old = numbers_of(old_state.theta[name])  # the pseudo-gradients were measured from it
        else:
            old = numbers_of(old_state.master(name))
        new = numbers_of(new_state.master(name))
        moves = {learner: list(arrays[name]) for learner, arrays in decoded.items()}
        for index, value in enumerate(old):
            weighted = math.fsum(weights[learner] * moves[learner][index] for learner in moves)
            mean = value - weighted / total_weight
            if not abs(new[index] - mean) <= ROUNDING * (abs(value) + abs(mean)):
                yield f"{name}[{index}] is {new[index]:g}, the mean of its learners is {mean:g}"
                break


def skipped_positions(before: Cursor, after: Cursor) -> set[int]:
    """The positions that are free in one cursor, and neither free nor granted in the next."""
    skipped = set(range(before.end, after.end))
    for span in before.returned:
        skipped.update(range(*span))
    granted = [span for grant in after.grants for span in grant.spans]
    for span in (*after.returned, *granted):
        skipped.difference_update(range(*span))
    return skipped
