"""The codecs of F4 as fused kernels. Importing this compiles them with numba.

Each gives the same bits as NumPy does without it, so a node may switch at any moment.
Arrays are flat, and values are F32. The loops release the interpreter's lock, and check no bounds.

They take a *strip* at a time, in buffers that stay in the first cache. LLVM vectorizes only long
loops from 0, over arrays that do not overlap. The casts to ``i32`` keep its lanes narrow.
"""

from collections.abc import Callable
from typing import Any

import numba
import numpy as np
from numba import types

from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.arithmetic.numpy.codecs import POWERS, SQUARES
from gradientmail.utils.schema import BLOCK

if numba.config.DISABLE_JIT:  # pyrefly: ignore[missing-attribute]
    raise ImportError("NUMBA_DISABLE_JIT is set")  # as plain Python, the loops would take hours

STRIP = 32 * BLOCK
WORDS = STRIP // 8
"""A strip of F4 has this many words of 32 bits."""
_QUARTERS = (4 * SQUARES).astype(np.int32)

f32: Any = np.float32
i32: Any = np.int32
_FLOATS = types.Array(types.float32, 1, "C", readonly=True)
_BYTES = types.Array(types.uint8, 1, "C", readonly=True)
_OUT = types.float32[::1]
_BYTES_OUT = types.uint8[::1]
_inlined: Any = numba.njit(forceinline=True)


def _kernel(*arguments: Any) -> Callable[[Any], Any]:
    """Compile a function for these types of arguments, or load it from numba's cache."""
    return numba.njit([arguments], nogil=True, cache=True)


@_inlined
def _code(value: Any, inverse_scale: Any) -> Any:
    """The E2M1 code of a value. ``codecs._ROUNDERS`` explains the three candidates."""
    size = abs(value) * inverse_scale
    fine = i32(f32(size + f32(2**22)).view(i32) & 255)
    middle = i32(f32(size + f32(2**23 + 2)).view(i32) & 255)
    coarse = i32(f32(size + f32(2**24 + 8)).view(i32) & 255)
    return min(fine, middle, coarse, i32(7)) | (8 if value < 0 else 0)


@_inlined
def _value(code: Any) -> Any:
    """The value of the E2M1 code in the lowest four bits. A look-up would not be vectorized."""
    size = i32(code & 7)
    bits = i32(i32(size + 252) << 22) if size > 1 else i32(size * (126 << 23))
    return i32(bits | i32((code & 8) << 28)).view(f32)


@_inlined
def _repeat_powers(scales: Values, times: int, out: Values) -> None:
    """Write the value of each E8M0 scale this many times."""
    for block in range(scales.size):
        power = POWERS[scales[block]]
        for i in range(times):
            out[block * times + i] = power


@_kernel(_FLOATS, _BYTES_OUT, _BYTES_OUT)
def encode_f4(values: Values, data: Values, scales: Values) -> None:
    """Encode whole blocks."""
    fields = np.empty(STRIP, np.uint8)
    inverses = np.empty(STRIP // 2, f32)
    for start in range(0, values.size, STRIP):
        x = values[start : start + STRIP]
        packed = data[start // 2 : (start + STRIP) // 2]
        for i in range(x.size):
            bits = f32(abs(x[i])).view(i32)
            fields[i] = max(i32(bits >> 23), i32(bits != 0))  # the exponent's; 0 only for zero
        for block in range(x.size // BLOCK):
            largest = np.uint8(0)
            for i in range(BLOCK):
                largest = max(largest, fields[block * BLOCK + i])
            scale = max(i32(largest) - 2, 1) if largest else 127
            scales[start // BLOCK + block] = scale
            inverse = POWERS[254 - scale]
            for i in range(BLOCK // 2):
                inverses[block * (BLOCK // 2) + i] = inverse
        for i in range(packed.size):
            low = _code(x[2 * i], inverses[i])
            high = _code(x[2 * i + 1], inverses[i])
            packed[i] = low | high << 4


@_kernel(_BYTES, _BYTES, _OUT)
def decode_f4(data: Values, scales: Values, out: Values) -> None:
    """Decode whole blocks."""
    powers = np.empty(STRIP // 2, f32)
    for start in range(0, out.size, STRIP):
        packed = data[start // 2 : (start + STRIP) // 2]
        target = out[start : start + STRIP]
        _repeat_powers(scales[start // BLOCK : (start + STRIP) // BLOCK], BLOCK // 2, powers)
        for i in range(packed.size):
            target[2 * i] = _value(i32(packed[i])) * powers[i]
            target[2 * i + 1] = _value(i32(packed[i] >> 4)) * powers[i]


@_kernel(_BYTES, _BYTES)
def squares_by_scale(data: Values, scales: Values) -> Values:
    """For each byte, return the exact ``Σ x²`` of the blocks with that scale, unscaled."""
    sums = np.zeros(256)
    for block in range(scales.size):
        quarters = 0
        for i in range(BLOCK // 2):
            quarters += _QUARTERS[data[block * (BLOCK // 2) + i]]
        sums[scales[block]] += quarters / 4
    return sums


@_kernel(types.uint32[:, ::1], types.uint8[:, ::1], _FLOATS, _FLOATS, _OUT, _OUT)
def sum_twice(
    words: Values, scales: Values, x_factors: Values, y_factors: Values, x: Values, y: Values
) -> None:
    """Write two weighted sums of the rows of F4, ``x`` and ``y``.

    Within a strip, the sums are ordered by an element's place in its word, until all rows are in.
    """
    sums = np.empty(2 * STRIP, f32)
    powers = np.empty(WORDS, f32)
    for start in range(0, x.size, STRIP):
        for i in range(2 * STRIP):
            sums[i] = -0.0  # which leaves even the sign of a zero as it is
        for row in range(len(words)):
            packed = words[row, start // 8 : start // 8 + WORDS]
            _repeat_powers(scales[row, start // BLOCK : (start + STRIP) // BLOCK], 4, powers)
            x_factor = x_factors[row]
            y_factor = y_factors[row]
            for place in range(8):
                for i in range(packed.size):
                    value = _value(i32(packed[i] >> 4 * place)) * powers[i]
                    sums[place * WORDS + i] += value * x_factor
                    sums[STRIP + place * WORDS + i] += value * y_factor
        x_strip = x[start : start + STRIP]
        y_strip = y[start : start + STRIP]
        for i in range(x_strip.size):
            index = (i & 7) * WORDS + (i >> 3)
            x_strip[i] = sums[index]
            y_strip[i] = sums[STRIP + index]
