"""Arrays whose bytes a test can inspect, and reference implementations of the payload formats.

For each format, a table of all its values is computed in float64 from its mantissa bits and its
bias. Encoding searches that table. That is slow, but independent of every backend.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradientmail.arithmetic.stored import Stored
from gradientmail.backend.base import Backend
from gradientmail.utils.schema import BITS, TensorSpec

type Floats = NDArray[np.float32]
type Doubles = NDArray[np.float64]
type Numbers = NDArray[np.floating[Any]]
type Codes = NDArray[np.int64]

LARGEST = float(np.finfo(np.float32).max)
BLOCK = 32
"""This many consecutive elements of an F4 tensor share one scale."""


def _magnitudes(mantissa_bits: int, bias: int, count: int) -> Doubles:
    """The values of the codes 0 to ``count − 1`` of a binary format, without the sign."""
    code = np.arange(count)
    exponent, mantissa = np.divmod(code, 1 << mantissa_bits)
    leading = np.where(exponent > 0, 1 << mantissa_bits, 0)
    scale = np.maximum(exponent, 1) - bias - mantissa_bits
    return np.ldexp((leading + mantissa).astype(np.float64), scale)


TABLES: dict[str, Doubles] = {
    # F16 and BF16 include the code of infinity, as the next value after the largest.
    "F16": _magnitudes(mantissa_bits=10, bias=15, count=0x7C00 + 1),
    "BF16": _magnitudes(mantissa_bits=7, bias=127, count=0x7F80 + 1),
    "F8_E4M3": _magnitudes(mantissa_bits=3, bias=7, count=0x7E + 1),
    "F4": _magnitudes(mantissa_bits=1, bias=1, count=8),
}
"""For each format, its non-negative values, indexed by their code."""


def nearest(x: Doubles, table: Doubles) -> Codes:
    """The code of the value in ``table`` nearest to each ``x``; ties go to the even code."""
    middle = (table[1:] + table[:-1]) / 2.0
    code = np.searchsorted(middle, x, side="left")
    tie = np.append(middle, np.inf)[code] == x
    return np.where(tie, code + code % 2, code)


def rounded(x: Doubles, dtype: str) -> Floats:
    """Round ``x`` to ``dtype`` (F32, F16 or BF16), ties to even. Return the result as fp32."""
    if dtype == "F32":
        with np.errstate(over="ignore"):
            return x.astype(np.float32)
    # The same as searching the table, but quicker: round to a multiple of the spacing around x.
    table = TABLES[dtype]
    digits = {"F16": 11, "BF16": 8}[dtype]
    _, exponent = np.frexp(x)
    spacing = np.maximum(np.ldexp(1.0, exponent - digits), table[1])
    size = np.rint(np.abs(x) / spacing) * spacing
    return np.copysign(np.where(size < table[-1], size, np.inf), x).astype(np.float32)


def exponents(largest: Doubles, below: int) -> Codes:
    """The exponent of each scale: ``k = ⌊log2 largest⌋ − below``, clamped to [−126, 127].

    ``largest`` holds the largest magnitude of each tensor or block. Where it is zero, ``k`` is 0.
    """
    exact = np.frexp(largest)[1] - 1 - below
    return np.where(largest > 0.0, np.clip(exact, -126, 127), 0).astype(np.int64)


def encoded(values: Floats, dtype: str) -> tuple[bytes, bytes]:
    """The data and scales that a device must write. Unscaled formats give ``b""``."""
    x = values.astype(np.float64).reshape(-1)
    if dtype == "F32":
        return values.tobytes(), b""
    if dtype in ("F16", "BF16"):
        codes = nearest(np.abs(x), TABLES[dtype]) | _sign(x, sign_bit=15)
        return codes.astype("<u2").tobytes(), b""
    if dtype == "F8_E4M3":
        k = exponents(np.max(np.abs(x), initial=0.0), below=7)
        codes = nearest(np.ldexp(np.abs(x), -k), TABLES[dtype]) | _sign(x, sign_bit=7)
        return codes.astype(np.uint8).tobytes(), np.ldexp(1.0, k).astype("<f4").tobytes()
    blocks = np.pad(x, (0, -x.size % BLOCK)).reshape(-1, BLOCK)
    k = exponents(np.max(np.abs(blocks), axis=1, initial=0.0), below=2)
    scaled = np.minimum(np.ldexp(np.abs(blocks), -k[:, None]), 6.0)
    codes = (nearest(scaled, TABLES["F4"]) | np.where(blocks < 0.0, 8, 0)).reshape(-1)
    packed = codes[::2] | codes[1::2] << 4
    return packed.astype(np.uint8).tobytes(), (k + 127).astype(np.uint8).tobytes()


def decoded(data: bytes, dtype: str, scale: bytes, shape: tuple[int, ...]) -> Floats:
    """The values that a device must read from these bytes.

    The largest fp32 values round up in E4M3, and so decode to infinity. This function does not
    support the codes for NaN.
    """
    if dtype == "F32":
        return np.frombuffer(data, "<f4").reshape(shape)
    if dtype == "F4":
        pairs = np.frombuffer(data, np.uint8).astype(np.int64)
        codes = np.stack([pairs & 15, pairs >> 4], axis=1).reshape(-1)
        k = np.frombuffer(scale, np.uint8).astype(np.int64).repeat(BLOCK) - 127
        found = np.ldexp(_signed(TABLES["F4"], codes, sign_bit=3), k)[: int(np.prod(shape))]
    elif dtype == "F8_E4M3":
        codes = np.frombuffer(data, np.uint8).astype(np.int64)
        found = _signed(TABLES[dtype], codes, sign_bit=7) * float(np.frombuffer(scale, "<f4")[0])
    else:
        codes = np.frombuffer(data, "<u2").astype(np.int64)
        found = _signed(TABLES[dtype], codes, sign_bit=15)
    with np.errstate(over="ignore"):
        return found.astype(np.float32).reshape(shape)


def _sign(x: Doubles, sign_bit: int) -> Codes:
    return np.where(np.signbit(x), 1 << sign_bit, 0)


def _signed(table: Doubles, codes: Codes, sign_bit: int) -> Doubles:
    magnitude = table[codes & ((1 << sign_bit) - 1)]
    return np.where(codes >> sign_bit, -magnitude, magnitude)


@dataclass(frozen=True)
class Placed:
    """A backend's array together with its underlying memory, so that a test can read its bytes."""

    array: Any
    memory: memoryview
    spec: TensorSpec

    @property
    def stored(self) -> Stored:
        """The same memory, as the arithmetic takes it."""
        return Stored(self.spec.dtype, self.spec.count, self.memory)

    def bytes(self) -> bytes:
        """A copy of the bytes that the array holds now."""
        return bytes(self.memory)

    def values(self) -> Floats:
        """The current values of an F32, F16 or BF16 array as fp32, non-finite ones included."""
        if self.spec.dtype == "F32":
            found = np.frombuffer(self.bytes(), "<f4")
        elif self.spec.dtype == "F16":
            found = np.frombuffer(self.bytes(), "<f2").astype(np.float32)
        else:
            words = np.frombuffer(self.bytes(), "<u2").astype(np.uint32) << np.uint32(16)
            found = words.view(np.float32)
        return found.reshape(self.spec.shape)


def blank(backend: Backend, dtype: str, shape: tuple[int, ...]) -> Placed:
    """An output array filled with 0xff bytes, which read as NaN in every format but F4."""
    spec = TensorSpec("x", dtype, shape)
    memory = memoryview(bytearray(b"\xff" * (spec.count * BITS[dtype] // 8)))
    return Placed(_array(backend, memory, dtype, shape), memory, spec)


def put(backend: Backend, values: Floats, dtype: str = "F32") -> Placed:
    """Make a backend array of ``values``. They must be exact in ``dtype`` (F32, F16 or BF16)."""
    return put_bytes(backend, bytearray(raw(values, dtype)), dtype, values.shape)


def quantized(data: Placed, scale: Placed | None, size: int) -> Stored:
    """The tensor of ``size`` elements that ``data`` and its ``scale``, if any, hold together."""
    return Stored(data.spec.dtype, size, data.memory, scale.memory if scale else None)


def raw(values: Floats, dtype: str) -> bytes:
    """The bytes of ``values`` in ``dtype`` (F32, F16 or BF16). Each must be exact in it, or NaN."""
    if dtype == "F32":
        return values.astype("<f4").tobytes()
    if dtype == "F16":
        return values.astype("<f2").tobytes()
    bits = np.ascontiguousarray(values).reshape(-1).view(np.uint32)
    return (bits >> np.uint32(16)).astype("<u2").tobytes()


def put_bytes(
    backend: Backend, data: bytes | bytearray, dtype: str, shape: tuple[int, ...]
) -> Placed:
    """Make an array that views ``data``. For ``bytes`` it is read-only, like a fetched payload."""
    memory = memoryview(data)
    return Placed(_array(backend, memory, dtype, shape), memory, TensorSpec("x", dtype, shape))


@functools.lru_cache(maxsize=512)
def draw(shape: tuple[int, ...], seed: int, dtype: str = "F32", scale: float = 1.0) -> Floats:
    """A read-only array of normally distributed ``dtype`` values. Equal seeds give equal values."""
    normal = np.array(np.random.default_rng(seed).standard_normal(shape)) * scale
    values = np.array(rounded(normal, dtype))
    values.flags.writeable = False
    return values


def around(values: Sequence[float]) -> Floats:
    """Each value, its fp32 neighbours, and the negatives of all these."""
    exact = np.array(values, np.float32)
    with np.errstate(over="ignore"):
        above = np.nextafter(exact, np.float32(np.inf))
        below = np.nextafter(exact, np.float32(-np.inf))
    near = np.concatenate([exact, above, below])
    return np.concatenate([near, -near])


def _array(backend: Backend, memory: memoryview, dtype: str, shape: tuple[int, ...]) -> Any:
    """The backend's view of ``memory``. In F4, each of its bytes holds two elements."""
    return backend.array(memory, dtype, (memory.nbytes,) if dtype == "F4" else shape)
