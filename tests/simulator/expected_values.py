"""Computes what a simulation's pseudo-gradients (deltas), buffers and grants should be.

It uses the formats' definitions and plain sums, and is independent of the nodes' code in
``node/syncer/deltas.py``, ``algorithm/merge.py`` and ``algorithm/outer.py``.
"""

import math
from collections.abc import Iterator, Mapping

from gradientmail.backend.base import Array, Backend
from gradientmail.core.algorithm.precision import encode_tensors, fp32_array
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.run import Fragment, arrays_over
from gradientmail.core.syncer.aggregation.outer_state import CommittedState
from gradientmail.features.sharding.cursors import Cursor
from gradientmail.node.records import RoundRecord, SnapshotRecord
from gradientmail.node.run import Run
from gradientmail.verification.reading import memory

LENGTHENING = {"F8_E4M3": 1.0 + 2.0**-4, "F4": 1.2}
"""The largest factor by which rounding may increase a pseudo-gradient's norm, by format.

Rounding can raise the largest magnitude in a tensor or block by at most this factor, and no other
value ends up above that magnitude. In E4M3, the increase is at most a sixteenth. In E2M1 (F4), the
worst case is a value just over 5 that rounds to 6.
"""
ROUNDING = 1e-5
"""The relative error allowed in an averaged buffer, since a commit computes its sums in fp32."""


def expected_delta(backend: Backend, run: Run, outgoing: Outgoing) -> memoryview:
    """The bytes that a snapshot's payload must have: ``anchor − θ`` in fp32, rounded once."""
    fragment = run.fragments[outgoing.fragment]
    buffer = fragment.delta.blank(memory)
    differences: dict[str, Array] = {}
    for spec in fragment.specs:
        differences[spec.name] = fp32_array(backend, spec, memory)
        anchor = outgoing.anchor.arrays[spec.name]
        theta = outgoing.copy.arrays[spec.name]
        backend.subtract(anchor, theta, differences[spec.name])
    out = arrays_over(backend, buffer, fragment.delta)
    encode_tensors(backend, differences, fragment.specs, run.algorithm.delta_dtype, out)
    return buffer


def delta_arrays(
    backend: Backend, run: Run, fragment: Fragment, delta: Payload
) -> dict[str, Array]:
    """Decode a pseudo-gradient's payload in the same way as an aggregator does."""
    return {spec.name: run.encoded(delta).whole(backend, spec, memory) for spec in fragment.specs}


def delta_fault(
    backend: Backend, run: Run, record: SnapshotRecord, delta: Payload, most_a_step: float
) -> tuple[str, str] | None:
    """Return the invariant that a pseudo-gradient violates, with a description; else None.

    ``most_a_step`` is the largest change that one step of the node can make to a value.
    """
    fragment = run.fragments[run.schedule.fragment(record.round)]
    decoded = delta_arrays(backend, run, fragment, delta)
    square = sum(map(backend.sum_of_squares, decoded.values()))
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
    backend: Backend,
    run: Run,
    record: RoundRecord,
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
    decoded = {
        learner: delta_arrays(backend, run, fragment, delta) for learner, delta in deltas.items()
    }
    old_state = before.arrays(backend)
    new_state = after.arrays(backend)
    for name in names:
        if name in run.exact or run.algorithm.commit_dtype in (None, "F32"):
            old = list(old_state.theta[name])  # the pseudo-gradients were measured from it
        else:
            old = list(old_state.master(name))
        new = list(new_state.master(name))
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
