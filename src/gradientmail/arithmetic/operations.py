"""Operations on whole tensors in host memory, computed in float32 on a device.

An output may be one of the inputs. Equal inputs give equal bytes, on any thread.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence

from gradientmail.arithmetic.chunks import Chunk, all_elementwise, each_chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.formats import NOT_FINITE_SCALE, f8_scale
from gradientmail.arithmetic.formulas import clamped
from gradientmail.arithmetic.library import Array
from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.pool import each_tensor
from gradientmail.utils.schema import TensorSpec

type Combination = Sequence[tuple[float, Stored]]
"""The tensor ``Σ cᵢ·xᵢ``, as a sequence of terms. An empty sequence stands for the zero tensor."""


def fill(
    device: Device, out: Stored, values: Callable[[Chunk], Array], *, is_exact: bool = False
) -> bool:
    """Write ``values(chunk)`` into each chunk of ``out``, in any format.

    Returns whether all of ``out`` is finite. If not, a quantized ``out`` is undefined.
    ``Device.run`` explains ``is_exact``.
    """

    def largest(chunk: Chunk) -> float:
        bits = chunk.xp.abs(values(chunk)).view(chunk.xp.int32)  # as bits, a NaN is the largest
        found = chunk.xp.max(bits, axis=0, keepdims=True).view(chunk.xp.float32)
        return float(chunk.device.to_numpy(found)[0])

    def write(chunk: Chunk) -> bool:
        chunk.write(out, values(chunk))
        return is_checked or chunk.is_finite(chunk.read(out))

    is_checked = out.dtype == "F4"
    if out.dtype == "F8_E4M3" and out.scale is not None:
        maxima = each_chunk(device, largest, out.size, is_exact=is_exact)
        if not all(map(math.isfinite, maxima)):
            return False
        out.scale.cast("f")[0] = f8_scale(max(maxima, default=0.0))
        is_checked = max(maxima, default=0.0) < 2.0**127  # a larger value may round up to infinity
    return all_elementwise(device, write, out.size, is_exact=is_exact) and has_finite_scales(out)


def has_finite_scales(tensor: Stored) -> bool:
    """Return False for an F4 tensor with a block whose values were not all finite."""
    if tensor.dtype != "F4" or tensor.scale is None:
        return True
    scales = tensor.scale.tobytes()
    return not any(byte in scales for byte in range(NOT_FINITE_SCALE, 256))


def subtract(
    device: Device, left: Stored, right: Stored, out: Stored, *, is_exact: bool = False
) -> bool:
    """Write ``out = left − right``. Returns whether all of ``out`` is finite."""
    return fill(device, out, lambda chunk: chunk.read(left) - chunk.read(right), is_exact=is_exact)


def add(device: Device, left: Stored, right: Stored, out: Stored) -> bool:
    """Write ``out = left + right``, the same on every device. Returns whether it is finite."""
    return fill(device, out, lambda chunk: chunk.read(left) + chunk.read(right), is_exact=True)


def convert(device: Device, x: Stored, out: Stored) -> bool:
    """Write ``x`` in ``out``'s format, the same on every device. Returns whether it is finite."""
    return fill(device, out, lambda chunk: chunk.read(x), is_exact=True)


def clamp(device: Device, x: Stored, limit: float) -> None:
    """Clamp ``x`` to [−limit, limit], which its format must hold exactly. NaN becomes 0."""
    fill(device, x, lambda chunk: clamped(chunk.xp, chunk.read(x), limit), is_exact=True)


def combined(chunk: Chunk, terms: Combination) -> Array:
    """Return a chunk of ``Σ cᵢ·xᵢ`` as a new array."""
    if not terms:
        return chunk.xp.zeros(chunk.stop - chunk.start, dtype=chunk.xp.float32)
    factors, tensors = zip(*terms, strict=True)
    return chunk.weighted_sums(tensors, [factors])[0]


def dot(device: Device, x: Stored, y: Stored) -> float:
    """Return ``Σ x·y`` in float64. It is finite if and only if all elements are."""
    parts = each_chunk(device, lambda chunk: chunk.dot(chunk.read(x), chunk.read(y)), x.size)
    return sum(parts, 0.0)


def sum_of_squares(device: Device, x: Stored) -> float:
    """Return ``Σ x²`` in float64. It is finite if and only if all elements are."""

    def squares(chunk: Chunk) -> float:
        values = chunk.read(x)
        return chunk.dot(values, values)

    if x.dtype == "F4" and has_finite_scales(x):
        return device.squares_of_f4(x)
    return sum(each_chunk(device, squares, x.size), 0.0)


def squares_of_each(
    device: Device, tensors: Mapping[str, Stored], specs: Iterable[TensorSpec]
) -> dict[str, float]:
    """Return the ``sum_of_squares`` of each tensor in ``specs``, by name."""
    return each_tensor(lambda spec: sum_of_squares(device, tensors[spec.name]), specs)
