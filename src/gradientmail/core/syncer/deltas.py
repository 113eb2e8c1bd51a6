"""Computes a snapshot's pseudo-gradient (delta): the last commit minus the node's parameters."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from gradientmail.arithmetic.chunks import Chunk, each_chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.operations import subtract
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.exchange.sealing import PayloadBuffer
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer.context import Context
from gradientmail.utils.pool import each_tensor


@dataclass(frozen=True, slots=True)
class DeltaPayload:
    """A pseudo-gradient in the buffer that will be uploaded, with its squared norms."""

    buffer: memoryview
    squares: Mapping[str, float] | None
    """``Σ x²`` of each tensor in the payload; None if the delta is quantized or not finite."""
    not_finite: tuple[str, ...]
    """The tensors whose delta is not finite. If there are any, the whole payload is zero."""

    @property
    def length(self) -> float | None:
        """The delta's norm; None without ``squares``."""
        return None if self.squares is None else math.sqrt(sum(self.squares.values()))


def make_delta(context: Context, outgoing: Outgoing, *, spares_copy: bool) -> DeltaPayload:
    """Compute ``anchor − θ``, by default in the buffer that holds the snapshot's copy of θ.

    If ``spares_copy`` or the run's ``delta_dtype`` is set, the delta gets a buffer of its own.

    If a difference overflows the payload's precision, its tensor counts as not finite, because the
    aggregator would reject it.
    """
    device = context.device
    fragment = context.run.fragments[outgoing.fragment]
    anchor = fragment.theta_in(outgoing.anchor.payload)
    theta = fragment.theta_in(PayloadBuffer(outgoing.copy.buffer, fragment.theta))
    buffer = outgoing.copy.buffer
    if context.run.algorithm.delta_dtype is not None or spares_copy:
        buffer = fragment.delta.blank(context.payloads.take)
    out = fragment.delta_in(PayloadBuffer(buffer, fragment.delta))

    def each_difference[T](write: Callable[..., T], right: Mapping[str, Stored]) -> dict[str, T]:
        return each_tensor(
            lambda x: write(device, anchor[x.name], right[x.name], out[x.name]), fragment.specs
        )

    squares = None
    if fragment.is_quantized:
        finite = each_difference(subtract, theta)
    else:
        squares = each_difference(_subtract_and_measure, theta)
        finite = {name: math.isfinite(square) for name, square in squares.items()}
    not_finite = tuple(name for name, is_finite in finite.items() if not is_finite)
    if not_finite:
        each_difference(subtract, anchor)
    return DeltaPayload(buffer, None if not_finite else squares, not_finite)


def _subtract_and_measure(device: Device, left: Stored, right: Stored, out: Stored) -> float:
    """Write ``out = left − right``, and return its sum of squares."""

    def write(chunk: Chunk) -> float:
        chunk.write(out, chunk.read(left) - chunk.read(right))
        rounded = chunk.read(out)
        return chunk.dot(rounded, rounded)

    return sum(each_chunk(device, write, out.size), 0.0)
