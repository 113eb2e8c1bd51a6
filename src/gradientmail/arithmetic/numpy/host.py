"""``HOST_DEVICE``: computes in NumPy, on the thread that asks. It is the others' reference."""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, override

import numpy as np

from gradientmail.arithmetic.chunks import Chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.formats import NOT_FINITE_SCALE
from gradientmail.arithmetic.formulas import fp32_factors
from gradientmail.arithmetic.library import ArrayLibrary
from gradientmail.arithmetic.numpy import codecs
from gradientmail.arithmetic.numpy.arrays import DTYPES, Values
from gradientmail.arithmetic.numpy.compiler import COMPILER
from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.pool import spread
from gradientmail.utils.schema import BLOCK

MOST_STACKED = 64
"""A kernel sums at most this many tensors, since their chunks are copied for it."""
COUNTED = 2**21
"""The squares of F4 are summed for this many elements at a time, in three bytes for each."""
LOCKED_COPY_BYTES = 2**19
"""A copy of up to this size keeps the interpreter's lock, since it may take longer to get back."""


class NumpyLibrary(ArrayLibrary):
    """NumPy's functions. Its reductions avoid BLAS, which may use other threads."""

    def __init__(self) -> None:
        super().__init__(np, DTYPES)

    @override
    def astype(self, x: Values, dtype: Any) -> Values:
        return x.astype(dtype, copy=False)

    @override
    def vecdot(self, x: Values, y: Values) -> Values:
        return np.einsum("ij,ij->i", x, y)


class HostChunk(Chunk):
    """Sums F4 without decoding it into an array first."""

    device: "Host"

    @override
    def weighted_sums(
        self, tensors: Sequence[Stored], factors: Sequence[Sequence[float]]
    ) -> list[Values]:
        """A kernel makes the two sums of a merge in one pass."""
        size = self.stop - self.start
        is_usual = (
            len(factors) == 2
            and len(tensors) <= MOST_STACKED
            and all(tensor.dtype == "F4" for tensor in tensors)
            and all(len(fp32_factors(factor)) == 1 for row in factors for factor in row)
        )
        kernels = self.device.compiler.kernels_for(size) if is_usual else None
        if kernels is None:
            return super().weighted_sums(tensors, factors)
        data, scales = map(np.stack, zip(*map(self.encoded, tensors), strict=True))
        sums = [np.empty(size, np.float32), np.empty(size, np.float32)]
        kernels.sum_twice(data.view(np.uint32), scales, *np.array(factors, np.float32), *sums)
        return sums


@cache
def _reuse_freed_memory() -> None:
    """Free one large block, so that a chunk's temporary arrays are not paged in again each time.

    glibc keeps twice as much free memory as the largest block of up to 32 MiB that was freed. In a
    process that has freed none, the outer step would take three times as long.
    """
    np.empty(30 * 2**20, np.uint8)


class Host(Device):
    """The host's cores. Arrays are views of the buffers, so nothing is copied in."""

    xp = NumpyLibrary()
    chunk_size = 2**19
    """Larger chunks overflow the cache. Smaller ones wait more often for the interpreter's lock."""
    elementwise_chunks = 2
    compiler = COMPILER

    @override
    def run[T](self, work: Callable[[Device], T], size: int, *, is_exact: bool = False) -> T:
        if size >= self.chunk_size:
            _reuse_freed_memory()
        with np.errstate(all="ignore"):  # callers check for overflow and NaN themselves
            return work(self)

    @override
    def put(self, buffer: memoryview, dtype: str) -> Values:
        return np.frombuffer(buffer, self.xp.dtypes[dtype])

    @override
    def get(self, copies: Sequence[tuple[Values, memoryview]]) -> None:
        for array, buffer in copies:
            if buffer.nbytes <= LOCKED_COPY_BYTES:
                buffer.cast("B")[:] = np.ascontiguousarray(array).view(np.uint8).data
            else:
                np.copyto(np.frombuffer(buffer, array.dtype), array)

    @override
    def to_numpy(self, array: Values) -> Values:
        return array

    @override
    def chunk(self, start: int, stop: int) -> Chunk:
        return HostChunk(self, start, stop)

    @override
    def encode_f4(self, values: Values) -> tuple[Values, Values]:
        if padding := -values.size % BLOCK:
            values = np.append(values, np.zeros(padding, np.float32))
        data = np.empty(values.size // 2, np.uint8)
        scales = np.empty(values.size // BLOCK, np.uint8)
        (self.compiler.kernels_for(values.size) or codecs).encode_f4(values, data, scales)
        return data, scales

    @override
    def decode_f4(self, data: Values, scales: Values) -> Values:
        values = np.empty(2 * data.size, np.float32)
        (self.compiler.kernels_for(values.size) or codecs).decode_f4(data, scales, values)
        return values

    @override
    def encode_f8(self, values: Values, scale: float) -> Values:
        return codecs.encode_f8(values, scale)

    @override
    def squares_of_f4(self, tensor: Stored) -> float:
        def count(start: int) -> Values:
            part = tensor.part(start, min(start + COUNTED, tensor.size))
            data, scales = (np.frombuffer(buffer or b"", np.uint8) for buffer in part[2:])
            return (self.compiler.kernels_for(part.size) or codecs).squares_by_scale(data, scales)

        sums = sum(spread(count, range(0, tensor.size, COUNTED)), np.zeros(256))
        powers = np.square(codecs.POWERS[:NOT_FINITE_SCALE], dtype=np.float64)
        return float(np.einsum("i,i", sums[:NOT_FINITE_SCALE], powers))


HOST_DEVICE = Host()
