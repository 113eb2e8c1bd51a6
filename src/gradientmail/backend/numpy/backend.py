"""The NumPy backend, for models that are dicts of arrays. It is the reference implementation.

Its arithmetic serves the other frameworks too. Once ``kernels.py`` is compiled, that does the outer
step and the work on 4-bit floats (F4), with the same results.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from types import ModuleType

import numpy as np

from gradientmail.backend.base import Backend, Combination, WeightedSum, fp32_factors
from gradientmail.backend.compiler import COMPILER
from gradientmail.backend.numpy.chunks import DTYPES, Values, fp32, in_pieces, quiet, staging
from gradientmail.backend.numpy.formats import (
    DECODERS,
    ENCODERS,
    convert,
    e2m1_piece,
    e2m1_squares,
    squares_by_scale,
)
from gradientmail.backend.numpy.model import NumpyParameters
from gradientmail.utils.pool import PIECE, SMALL, each_piece
from gradientmail.utils.schema import BLOCK

_DTYPES = DTYPES | dict.fromkeys(("F8_E4M3", "F8_E8M0", "F4"), np.uint8)
ROW = 64
"""A large dot product is summed in fp32 in rows of this many products, and the rows in float64."""
STACKED = 8 * PIECE
"""A kernel sums at most this many elements of all terms in a call, since they are copied for it."""


class HostArithmetic(Backend):
    """Arithmetic on NumPy arrays over buffers of host memory; reductions use float64.

    It serves any framework: a subclass implements ``bind`` for that framework's models.
    """

    _compiler = COMPILER

    def array(self, buffer: memoryview, dtype: str, shape: tuple[int, ...]) -> Values:
        """View ``buffer`` as an array. F8_E4M3, F8_E8M0 and F4 give an array of bytes.

        For F4, each byte holds two elements.
        """
        if dtype == "F4":
            shape = (math.prod(shape) // 2,)
        if not math.prod(shape):
            return np.empty(shape, _DTYPES[dtype])
        return np.frombuffer(buffer, _DTYPES[dtype]).reshape(shape)

    def subtract(self, left: Values, right: Values, out: Values) -> None:
        """``out = left − right`` in fp32, rounded to ``out``'s dtype."""
        in_pieces(partial(_elementwise, np.subtract), left, right, out)

    def add(self, left: Values, right: Values, out: Values) -> None:
        """``out = left + right`` in fp32, rounded to ``out``'s dtype."""
        in_pieces(partial(_elementwise, np.add), left, right, out)

    def is_finite(self, x: Values) -> bool:
        """Whether every element is finite."""
        return all(in_pieces(_is_finite, x))

    def clamp(self, x: Values, limit: float) -> None:
        """Clamp to [−limit, limit] in place; NaN becomes 0."""
        low = x.dtype.type(-limit)
        high = x.dtype.type(limit)

        def clamp(piece: Values) -> None:
            piece[np.isnan(piece)] = 0
            np.maximum(piece, low, out=piece)
            np.minimum(piece, high, out=piece)

        in_pieces(clamp, x)

    def sum_of_squares(self, x: Values) -> float:
        """``Σ x²`` in float64."""
        return sum(in_pieces(_dot, x), 0.0)

    def dot(self, x: Values, y: Values) -> float:
        """``Σ x·y`` in float64."""
        return sum(in_pieces(_dot, x, y), 0.0)

    def subtract_squares(self, left: Values, right: Values, out: Values) -> float:
        """``subtract``, then return ``sum_of_squares(out)``. It does both in one pass."""

        def both(x: Values, y: Values, target: Values) -> float:
            _elementwise(np.subtract, x, y, target)
            return _dot(target)

        return sum(in_pieces(both, left, right, out), 0.0)

    def accumulate(self, out: Values, x: Values, *, keep: float, scale: float) -> None:
        """``out = keep·out + scale·x``, each product rounded to fp32 before the sum."""

        def accumulate(target: Values, term: Values) -> None:
            if keep == 0.0:
                _scaled(term, scale, target)
                return
            if keep != 1.0:
                _scaled(target, keep, target)
            if scale:
                np.add(target, _scaled(term, scale, staging("wide", target.size)), out=target)

        in_pieces(accumulate, out, x)

    def combine(self, delta: Combination, out: Values) -> None:
        """``out = Σ cᵢ·xᵢ``, each product rounded to fp32 before the sum."""

        def combine(target: Values, *terms: Values) -> None:
            _combined(terms, [scale for scale, _ in delta], target)

        in_pieces(combine, out, *(x for _, x in delta))

    def nesterov(
        self,
        delta: Combination,
        momentum: Values | None,
        master: Values,
        *,
        beta: float,
        lr: float,
        new_momentum: Values,
        new_master: Values,
    ) -> bool:
        """``m' = β·m + Δ`` and ``master' = master − lr·(Δ + β·m')``, in one pass."""
        scales = [scale for scale, _ in delta]
        decay = np.float32(beta)
        is_usual = momentum is not None and len(scales) == 1 and _is_normal(scales[0])
        kernels = self._compiler.kernels_for(master.size) if is_usual else None

        def move(base: Values, m: Values, new_m: Values, new: Values, *terms: Values) -> bool:
            if kernels:
                term = fp32(terms[0], "first")
                return kernels.nesterov(
                    scales[0], term, m, fp32(base, "wide"), beta, lr, new_m, new
                )
            step = _combined(terms, scales, staging("first", base.size))
            if momentum is None:
                np.copyto(new_m, step)
            else:
                np.multiply(m, decay, out=new_m)
                np.add(new_m, step, out=new_m)
            lookahead = np.multiply(new_m, decay, out=staging("wide", base.size))
            np.add(step, lookahead, out=step)
            np.multiply(step, np.float32(lr), out=step)
            np.subtract(fp32(base, "wide"), step, out=new)
            return _is_finite(new)

        old_momentum = new_momentum if momentum is None else momentum  # a stand-in is not read
        terms = [term for _, term in delta]
        return all(in_pieces(move, master, old_momentum, new_momentum, new_master, *terms))

    def encode(self, x: Values, dtype: str, data: Values, scale: Values | None) -> None:
        """Write the F32 ``x`` as ``dtype``, rounded to nearest even."""

        def read(start: int, stop: int) -> Values:
            copy = staging("first", stop - start)
            np.copyto(copy, x.reshape(-1)[start:stop])
            return copy

        if scale is None:
            convert(x, data, dtype)
        else:
            ENCODERS[dtype](read, x.size, data, scale)

    def decode(self, data: Values, dtype: str, scale: Values | None, out: Values) -> None:
        """Decode into the F32 ``out``. Non-finite data gives non-finite values."""
        if scale is None:
            convert(data, out, dtype)
            return
        kernels = self._kernels_for(dtype, out.size)
        flat = out.reshape(-1)

        def decode(start: int, stop: int) -> None:
            if kernels:
                kernels.decode(*e2m1_piece(data, scale, start, stop), flat[start:stop])
            else:
                DECODERS[dtype](data, scale, start, flat[start:stop])

        each_piece(quiet(decode), out.size)

    def decoded_squares(
        self, data: Values, dtype: str, scale: Values, blank: Callable[[], Values]
    ) -> float:
        """``Σ x²`` of quantized data. F4 takes a third of the time without decoding."""
        if dtype != "F4":
            return super().decoded_squares(data, dtype, scale, blank)
        kernels = self._kernels_for(dtype, 2 * data.size)
        by_scale = kernels.squares_by_scale if kernels else squares_by_scale

        def squares(start: int, stop: int) -> float:
            return e2m1_squares(*e2m1_piece(data, scale, start, stop), by_scale)

        return sum(each_piece(quiet(squares), 2 * data.size), 0.0)

    def sum_decoded(
        self,
        terms: Sequence[tuple[Values, Values | None]],
        dtype: str,
        sums: Sequence[WeightedSum],
        blank: Callable[[], Values],
    ) -> None:
        """Write weighted sums of ``terms``. A kernel makes a merge's two sums in one pass."""
        outs = [out.reshape(-1) for _, out in sums]
        is_usual = len(sums) == 2 and all(_is_normal(f) for factors, _ in sums for f in factors)
        kernels = self._kernels_for(dtype, outs[0].size) if is_usual else None
        if kernels is None:
            super().sum_decoded(terms, dtype, sums, blank)
            return
        factors = np.array([factors for factors, _ in sums], np.float32)
        step = max(STACKED // len(terms) // BLOCK, 1) * BLOCK
        for start in range(0, outs[0].size, step):
            stop = min(start + step, outs[0].size)
            pieces = [e2m1_piece(data, np.asarray(scale), start, stop) for data, scale in terms]
            words = _stacked([data for data, _ in pieces], "bytes").view(np.uint32)
            scales = _stacked([scale for _, scale in pieces], "wide")
            kernels.sum_twice(words, scales, *factors, *(out[start:stop] for out in outs))

    def encode_difference(
        self,
        left: Values,
        right: Values,
        dtype: str,
        data: Values,
        scale: Values,
        blank: Callable[[], Values],
    ) -> bool:
        """Encode ``left − right`` piece by piece; return whether the difference is finite."""
        del blank
        left = left.reshape(-1)
        right = right.reshape(-1)

        def read(start: int, stop: int) -> Values:
            difference = staging("first", stop - start)
            return _elementwise(np.subtract, left[start:stop], right[start:stop], difference)

        kernels = self._kernels_for(dtype, left.size)
        if kernels is None:
            return ENCODERS[dtype](read, left.size, data, scale)

        def encode(start: int, stop: int) -> bool:
            x = fp32(left[start:stop], "first")
            y = fp32(right[start:stop], "wide")
            return kernels.encode_difference(x, y, *e2m1_piece(data, scale, start, stop))

        return all(each_piece(quiet(encode), left.size))

    def add_decoded(
        self,
        base: Values,
        data: Values,
        dtype: str,
        scale: Values,
        out: Values,
        blank: Callable[[], Values],
    ) -> None:
        """``out = base + decoded``, decoding piece by piece."""
        del blank
        base = base.reshape(-1)
        out = out.reshape(-1)
        kernels = self._kernels_for(dtype, base.size)

        def add(start: int, stop: int) -> None:
            target = out[start:stop]
            values = staging("first", stop - start)
            if kernels is None:
                DECODERS[dtype](data, scale, start, values)
                _elementwise(np.add, base[start:stop], values, target)
                return
            x = fp32(base[start:stop], "wide")
            total = target if target.dtype == np.float32 else values
            kernels.add_decoded(x, *e2m1_piece(data, scale, start, stop), total)
            if total is not target:
                np.copyto(target, total, casting="unsafe")

        each_piece(quiet(add), base.size)

    def _kernels_for(self, dtype: str, elements: int) -> ModuleType | None:
        """The kernels for a call on quantized data, if there are any."""
        return self._compiler.kernels_for(elements) if dtype == "F4" else None


class NumpyBackend(HostArithmetic):
    """The backend for models that are dicts of NumPy arrays."""

    name = "numpy"

    def bind(self, model: object) -> NumpyParameters:
        """The floating-point arrays of ``model``, a mapping from names to NumPy arrays.

        Raises ``TypeError`` or ``ValueError`` that names what cannot be exchanged, and what to do.
        """
        return NumpyParameters(model)


def _elementwise(operation: np.ufunc, x: Values, y: Values, out: Values) -> Values:
    """``out = operation(x, y)``, computed in fp32 and rounded once. NumPy converts on the way."""
    return operation(x, y, out=out, dtype=np.float32, casting="unsafe")


def _is_normal(factor: float) -> bool:
    """Whether a kernel can take ``factor``: it is not zero, and fits into one fp32 number."""
    return factor != 0 and len(fp32_factors(factor)) == 1


def _stacked(rows: Sequence[Values], slot: str) -> Values:
    """Equally long arrays of bytes as the rows of one, in the staging buffer ``slot``."""
    stack = staging(slot, len(rows) * rows[0].size, np.uint8)
    return np.concatenate(rows, out=stack).reshape(len(rows), -1)


def _is_finite(x: Values) -> bool:
    """Whether all elements are finite. If their sum is finite, no further check is needed."""
    has_finite_sum = x.dtype == np.float32 and math.isfinite(np.einsum("i->", x))
    return has_finite_sum or bool(np.isfinite(x).all())


def _dot(x: Values, y: Values | None = None) -> float:
    """``Σ x·y`` of two pieces, or ``Σ x²``. It avoids BLAS, which may use other threads.

    Underflow in fp32 loses less than 2e-38 an element. If that, or overflow, may have affected the
    sum of the rows, it is computed again in float64.
    """
    left = fp32(x, "first")
    right = left if y is None else fp32(y, "wide")
    if x.size >= SMALL:
        end = x.size // ROW * ROW  # of the last full row
        rows = np.einsum("ij,ij->i", left[:end].reshape(-1, ROW), right[:end].reshape(-1, ROW))
        total = float(rows.sum(dtype=np.float64)) + _exact_dot(left[end:], right[end:])
        if math.isfinite(total) and abs(total) > 1e-28 * x.size:
            return total
    return _exact_dot(left, right)


def _exact_dot(x: Values, y: Values) -> float:
    return float(np.einsum("i,i", x, y, dtype=np.float64)) if x.size else 0.0


def _scaled(x: Values, scale: float, out: Values) -> Values:
    """``out = scale·x``, where ``out`` is F32."""
    for factor in fp32_factors(scale):
        x = np.multiply(x, np.float32(factor), out=out, dtype=np.float32)
    return x


def _combined(terms: Sequence[Values], scales: Sequence[float], out: Values) -> Values:
    """``out = Σ cᵢ·xᵢ`` of one piece."""
    if not terms:
        out.fill(0.0)
        return out
    _scaled(terms[0], scales[0], out)
    for x, scale in zip(terms[1:], scales[1:], strict=True):
        np.add(out, _scaled(x, scale, staging("wide", out.size)), out=out)
    return out
