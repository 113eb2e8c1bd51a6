"""Computes a snapshot's pseudo-gradient (delta): the last commit minus the node's parameters."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from gradientmail.backend.base import Array
from gradientmail.core.algorithm.precision import (
    LARGEST_QUANTIZED,
    encode_difference,
    format_of,
    fp32_array,
    scale_name,
)
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.run import Fragment, arrays_over, payload_arrays
from gradientmail.core.syncer.context import Context
from gradientmail.utils.pool import each_tensor

type Arrays = Mapping[str, Array]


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
    backend = context.arithmetic
    dtype = context.run.algorithm.delta_dtype
    fragment = context.run.fragments[outgoing.fragment]
    anchor = payload_arrays(backend, outgoing.anchor.payload)
    theta = arrays_over(backend, outgoing.copy.buffer, fragment.theta)
    buffer = outgoing.copy.buffer
    out = theta
    if dtype is not None or spares_copy:
        buffer = fragment.delta.blank(context.payloads.take)
        out = arrays_over(backend, buffer, fragment.delta)
    if fragment.is_quantized:
        return DeltaPayload(buffer, None, _quantize(context, fragment, anchor, theta, out))
    squares = each_tensor(
        lambda spec: backend.subtract_squares(anchor[spec.name], theta[spec.name], out[spec.name]),
        fragment.specs,
    )
    not_finite = tuple(name for name, square in squares.items() if not math.isfinite(square))
    if not_finite:
        for name, array in out.items():
            backend.subtract(anchor[name], anchor[name], array)
    return DeltaPayload(buffer, None if not_finite else squares, not_finite)


def _quantize(
    context: Context, fragment: Fragment, anchor: Arrays, theta: Arrays, out: Arrays
) -> tuple[str, ...]:
    """Write the quantized delta into ``out``; return the tensors that are not finite."""
    backend = context.arithmetic
    dtype = context.run.algorithm.delta_dtype
    take = context.payloads.take
    not_finite = encode_difference(backend, anchor, theta, fragment.specs, dtype, out, take)
    for spec in fragment.specs:  # a value that rounds up to 2**128 is infinite once decoded
        if format_of(spec, dtype) == "F8_E4M3":
            scale = out[scale_name(spec.name)]
            if float(scale) >= LARGEST_QUANTIZED / 2**7:
                decoded = fp32_array(backend, spec, take)
                backend.decode(out[spec.name], "F8_E4M3", scale, decoded)
                if not backend.is_finite(decoded):
                    not_finite.append(spec.name)
    if not_finite:
        encode_difference(backend, anchor, anchor, fragment.specs, dtype, out, take)
    return tuple(dict.fromkeys(not_finite))
