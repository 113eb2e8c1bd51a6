"""Fused kernels for the outer step and 4-bit floats. Importing this compiles them with numba.

Each gives the same bits as the NumPy code beside it, so a node may switch at any moment. Therefore
the loops round where NumPy does, and leave to it all sums whose order matters. Arrays are flat, and
values are F32. The loops release the interpreter's lock, and check no bounds.

They take a *strip* at a time, in buffers that stay in the first cache. LLVM vectorizes only long
loops from 0, over arrays that do not overlap. The casts to ``i32`` keep its lanes narrow.
"""

from collections.abc import Callable
from typing import Any

import numba
import numpy as np
from numba import types

from gradientmail.backend.numpy.chunks import Values
from gradientmail.backend.numpy.formats import NOT_FINITE_SCALE, e2m1_pairs, e8m0_values
from gradientmail.utils.schema import BLOCK

if numba.config.DISABLE_JIT:  # pyrefly: ignore[missing-attribute]
    raise ImportError("NUMBA_DISABLE_JIT is set")  # as plain Python, the loops would take hours

STRIP = 32 * BLOCK
WORDS = STRIP // 8
"""A strip of F4 has this many words of 32 bits."""
_POWERS = e8m0_values()
_SQUARES = np.square(2 * e2m1_pairs().view(np.float32)).reshape(-1, 2).sum(1).astype(np.uint16)
"""Four times the sum of the two squares in each byte of F4, which is a whole number."""

f32: Any = np.float32
i32: Any = np.int32
_FLOATS = types.Array(types.float32, 1, "C", readonly=True)
_BYTES = types.Array(types.uint8, 1, "C", readonly=True)
_NUMBER = types.float32
_OUT = types.float32[::1]
_BYTES_OUT = types.uint8[::1]
_inlined: Any = numba.njit(forceinline=True)


def _kernel(*arguments: Any) -> Callable[[Any], Any]:
    """Compile a function for these types of arguments, or load it from numba's cache."""
    return numba.njit([arguments], nogil=True, cache=True)


@_inlined
def _code(value: Any, inverse_scale: Any) -> Any:
    """The E2M1 code of a value. ``formats._ROUNDERS`` explains the three candidates."""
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
        power = _POWERS[scales[block]]
        for i in range(times):
            out[block * times + i] = power


@_inlined
def _decode_strip(data: Values, scales: Values, start: int, powers: Values, out: Values) -> None:
    """Decode the strip that begins at ``start``. ``powers`` is scratch for half a strip."""
    packed = data[start // 2 : (start + STRIP) // 2]
    _repeat_powers(scales[start // BLOCK : (start + STRIP) // BLOCK], BLOCK // 2, powers)
    for i in range(packed.size):
        out[2 * i] = _value(i32(packed[i])) * powers[i]
        out[2 * i + 1] = _value(i32(packed[i] >> 4)) * powers[i]


@_kernel(_FLOATS, _FLOATS, _BYTES_OUT, _BYTES_OUT)
def encode_difference(left: Values, right: Values, data: Values, scales: Values) -> bool:
    """Encode ``left − right`` as F4. Return whether all of it is finite."""
    values = np.empty(STRIP, f32)
    fields = np.empty(STRIP, np.uint8)
    inverses = np.empty(STRIP // 2, f32)
    for start in range(0, left.size, STRIP):
        x = left[start : start + STRIP]
        y = right[start : start + STRIP]
        packed = data[start // 2 : (start + STRIP) // 2]
        for i in range(x.size):
            values[i] = x[i] - y[i]
            bits = f32(abs(values[i])).view(i32)
            fields[i] = max(i32(bits >> 23), i32(bits != 0))  # the exponent's; 0 only for zero
        for i in range(x.size, STRIP):
            values[i] = 0
            fields[i] = 0
        for block in range(2 * packed.size // BLOCK):
            largest = np.uint8(0)
            for i in range(BLOCK):
                largest = max(largest, fields[block * BLOCK + i])
            scale = max(i32(largest) - 2, 1) if largest else 127
            if scale == NOT_FINITE_SCALE:
                return False
            scales[start // BLOCK + block] = scale
            inverse = _POWERS[254 - scale]
            for i in range(BLOCK // 2):
                inverses[block * (BLOCK // 2) + i] = inverse
        for i in range(packed.size):
            low = _code(values[2 * i], inverses[i])
            high = _code(values[2 * i + 1], inverses[i])
            packed[i] = low | high << 4
    return True


@_kernel(_BYTES, _BYTES)
def squares_by_scale(data: Values, scales: Values) -> Values:
    """For each byte, ``Σ x²`` of the F4 blocks with that scale, unscaled."""
    sums = np.zeros(256)
    for block in range(scales.size):
        total = 0
        for i in range(BLOCK // 2):
            total += _SQUARES[data[block * (BLOCK // 2) + i]]
        sums[scales[block]] += total * 0.25
    return sums


@_kernel(_BYTES, _BYTES, _OUT)
def decode(data: Values, scales: Values, out: Values) -> None:
    """Decode F4."""
    values = np.empty(STRIP, f32)
    powers = np.empty(STRIP // 2, f32)
    for start in range(0, out.size, STRIP):
        target = out[start : start + STRIP]
        _decode_strip(data, scales, start, powers, values)
        for i in range(target.size):
            target[i] = values[i]


@_kernel(_FLOATS, _BYTES, _BYTES, _OUT)
def add_decoded(base: Values, data: Values, scales: Values, out: Values) -> None:
    """``out = base + decoded`` of F4."""
    values = np.empty(STRIP, f32)
    powers = np.empty(STRIP // 2, f32)
    for start in range(0, out.size, STRIP):
        x = base[start : start + STRIP]
        target = out[start : start + STRIP]
        _decode_strip(data, scales, start, powers, values)
        for i in range(target.size):
            target[i] = x[i] + values[i]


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


@_kernel(_NUMBER, _FLOATS, _FLOATS, _FLOATS, _NUMBER, _NUMBER, _OUT, _OUT)
def nesterov(
    factor: float,
    delta: Values,
    momentum: Values,
    master: Values,
    beta: float,
    lr: float,
    new_momentum: Values,
    new_master: Values,
) -> bool:
    """``Backend.nesterov`` with ``Δ = factor·delta``. Outputs may be inputs."""
    kept = np.empty(STRIP, f32)
    moved = np.empty(STRIP, f32)
    is_finite = True
    for start in range(0, delta.size, STRIP):
        x = delta[start : start + STRIP]
        m = momentum[start : start + STRIP]
        base = master[start : start + STRIP]
        for i in range(x.size):
            step = x[i] * factor
            kept[i] = m[i] * beta + step
            moved[i] = base[i] - (step + kept[i] * beta) * lr
        new_m = new_momentum[start : start + STRIP]
        new = new_master[start : start + STRIP]
        for i in range(x.size):
            new_m[i] = kept[i]
            new[i] = moved[i]
            is_finite &= abs(moved[i]) < f32(np.inf)
    return is_finite
