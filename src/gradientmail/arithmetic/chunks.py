"""Streams tensors from host memory through a formula and back, a chunk at a time.

Nothing stays on the device between two chunks. So its memory is bounded whatever the model's size,
and any chunk can run on the host instead::

    def subtract(chunk):
        chunk.write(delta, chunk.read(anchor) - chunk.read(theta))

    each_chunk(device, subtract, delta.size)
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from gradientmail.arithmetic.formats import decode_f8
from gradientmail.arithmetic.formulas import weighted_sums
from gradientmail.arithmetic.library import Array
from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.pool import SMALL, spread

if TYPE_CHECKING:
    from gradientmail.arithmetic.device import Device

ROW = 64
"""A large dot product is summed in fp32 in rows of this many products, and the rows in float64."""


class Chunk:
    """The elements from ``start`` to ``stop`` of some tensors of one size, on one device."""

    def __init__(self, device: "Device", start: int, stop: int) -> None:
        self.device = device
        self.xp = device.xp
        self.start = start
        self.stop = stop
        self._written: dict[int, tuple[Stored, Array, Array]] = {}
        """By the tensor's ``id``: the tensor, and this chunk's new data and scale."""

    def read(self, tensor: Stored) -> Array:
        """Return the elements as a flat float32 array, which the caller must not change.

        After a ``write`` of the same tensor, it returns the written values as they are stored.
        """
        data, scale = self.encoded(tensor)
        if tensor.dtype == "F4":
            return _first(self.device.decode_f4(data, scale), self.stop - self.start)
        if tensor.dtype == "F8_E4M3":
            return decode_f8(self.xp, data, _f8_scale(tensor))
        return self.xp.astype(data, self.xp.float32)

    def encoded(self, tensor: Stored) -> tuple[Array, Array]:
        """Return the elements in their stored format, and their scales if that is F4."""
        if id(tensor) in self._written:
            return self._written[id(tensor)][1:]
        part = tensor.part(self.start, self.stop)
        data = self.device.put(part.data, part.dtype)
        if part.dtype == "F4" and part.scale is not None:
            return data, self.device.put(part.scale, "F8_E8M0")
        return data, None

    def weighted_sums(
        self, tensors: Sequence[Stored], factors: Sequence[Sequence[float]]
    ) -> list[Array]:
        """Return ``formulas.weighted_sums`` of ``tensors``, which are read one at a time."""
        return weighted_sums(map(self.read, tensors), factors)

    def write(self, tensor: Stored, values: Array) -> None:
        """Store flat float32 ``values``, rounded to nearest even, when the chunk's work returns.

        So a tensor may be both read and written. F8_E4M3 must have its scale already.
        """
        scale = None
        if tensor.dtype == "F4":
            data, scale = self.device.encode_f4(values)
        elif tensor.dtype == "F8_E4M3":
            data = self.device.encode_f8(values, _f8_scale(tensor))
        else:
            data = self.xp.astype(values, self.xp.dtypes[tensor.dtype])
        self._written[id(tensor)] = tensor, data, scale

    def store(self) -> None:
        """Copy all that was written to the host."""
        copies: list[tuple[Array, memoryview]] = []
        for tensor, data, scale in self._written.values():
            part = tensor.part(self.start, self.stop)
            copies.append((data, part.data))
            if scale is not None and part.scale is not None:
                copies.append((scale, part.scale))
        self.device.get(copies)

    def dot(self, x: Array, y: Array) -> float:
        """Return ``Σ x·y`` of two flat float32 arrays. It is finite if all their elements are.

        Not every device has float64. So the device sums short rows, and the host adds those up.
        Underflow in fp32 loses less than 2e-38 an element. If that, or overflow, may have affected
        the result, the host computes it again.
        """
        size = x.shape[0]
        if size >= SMALL:
            end = size // ROW * ROW
            left = _first(x, end).reshape(-1, ROW)
            right = left if y is x else _first(y, end).reshape(-1, ROW)
            total = float(self.device.to_numpy(self.xp.vecdot(left, right)).sum(dtype="float64"))
            if end < size:
                total += self._exact_dot(x[end:], y[end:])
            if math.isfinite(total) and abs(total) > 1e-28 * size:
                return total
        return self._exact_dot(x, y)

    def _exact_dot(self, x: Array, y: Array) -> float:
        import numpy as np

        left = self.device.to_numpy(x)
        right = left if y is x else self.device.to_numpy(y)
        return float(np.einsum("i,i", left, right, dtype=np.float64))

    def is_finite(self, x: Array) -> bool:
        """Whether every element of a float32 array is finite."""
        if math.isfinite(self.device.to_numpy(self.xp.sum(x))):
            return True
        return math.isfinite(self.dot(x, x))  # the sum may only have overflowed


def _first(x: Array, count: int) -> Array:
    """Return ``x[:count]``. In PyTorch even a view costs two waits for the interpreter's lock."""
    return x if x.shape[0] == count else x[:count]


def _f8_scale(tensor: Stored) -> float:
    return 1.0 if tensor.scale is None else tensor.scale.cast("f")[0]


def each_chunk[T](
    device: "Device",
    work: Callable[[Chunk], T],
    size: int,
    *,
    multiple: int = 1,
    is_exact: bool = False,
) -> list[T]:
    """Call ``work`` for each chunk of ``size`` elements, and list its results in order.

    Chunks begin at multiples of ``multiple``. ``work`` may run on any thread, and more than once.
    So it must change nothing but through ``Chunk.write``, and return no array of the device.
    ``Device.run`` explains ``is_exact``.
    """
    step = max(device.chunk_size // multiple, 1) * multiple
    return _in_steps(device, work, size, step, is_exact=is_exact)


def all_elementwise(
    device: "Device", work: Callable[[Chunk], bool], size: int, *, is_exact: bool = False
) -> bool:
    """Return ``all(each_chunk(…))``, for ``work`` whose results are the same for any chunks."""
    step = device.chunk_size * device.elementwise_chunks
    return all(_in_steps(device, work, size, step, is_exact=is_exact))


def _in_steps[T](
    device: "Device", work: Callable[[Chunk], T], size: int, step: int, *, is_exact: bool
) -> list[T]:
    def compute(start: int, stop: int, chosen: "Device") -> T:
        chunk = chosen.chunk(start, stop)
        result = work(chunk)
        chunk.store()
        return result

    def run(start: int) -> T:
        stop = min(start + step, size)
        return device.run(partial(compute, start, stop), stop - start, is_exact=is_exact)

    return [run(0)] if 0 < size <= step else spread(run, range(0, size, step))
