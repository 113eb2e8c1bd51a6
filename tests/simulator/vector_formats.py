"""Encodes and decodes small arrays in plain Python, in the formats of payloads.

It searches a table of each format's values, which is slow but independent of the library's codecs.
"""

import math
import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import batched, pairwise

from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.schema import BLOCK

_WIDTHS = {"F32": 4, "F16": 2, "BF16": 2}
_E4M3_SIGN = 0x80
_E2M1_SIGN = 0x8
_NAN_SCALE = 255
_SCALE_BIAS = 127


def _magnitudes(mantissa_bits: int, bias: int, count: int) -> list[float]:
    """The values of the codes 0 to ``count − 1``, without the sign."""
    magnitudes = []
    for code in range(count):
        exponent, mantissa = divmod(code, 1 << mantissa_bits)
        leading = 1 << mantissa_bits if exponent else 0
        magnitudes.append(math.ldexp(leading + mantissa, max(exponent, 1) - bias - mantissa_bits))
    return magnitudes


_E4M3 = _magnitudes(mantissa_bits=3, bias=7, count=127)
_E2M1 = _magnitudes(mantissa_bits=1, bias=1, count=8)


def _midpoints(table: Sequence[float]) -> list[float]:
    return [(x + y) / 2 for x, y in pairwise(table)]


_E4M3_MIDPOINTS = _midpoints(_E4M3)
_E2M1_MIDPOINTS = _midpoints(_E2M1)


class Packed:
    """A ``Vector``'s row of F16 or BF16. One of F32 is a memoryview.

    The elements are stored in a buffer, which the array keeps alive.
    """

    __slots__ = ("_buffer", "_dtype")

    def __init__(self, buffer: memoryview, dtype: str) -> None:
        """``dtype`` is F32, F16 or BF16."""
        self._buffer = buffer
        self._dtype = dtype

    def __len__(self) -> int:
        """The number of elements."""
        return self._buffer.nbytes // _WIDTHS[self._dtype]

    def __iter__(self) -> Iterator[float]:
        """Iterate over the elements."""
        return iter(self.tolist())

    def __float__(self) -> float:
        """The value of a one-element array."""
        (value,) = self.tolist()
        return value

    def __getitem__(self, index: slice) -> "Packed":
        """A slice that shares this array's memory."""
        start, stop, _ = index.indices(len(self))
        width = _WIDTHS[self._dtype]
        return Packed(self._buffer[start * width : stop * width], self._dtype)

    def tolist(self) -> list[float]:
        """The elements as a list."""
        return _unpack(self._buffer, self._dtype)

    def rounded(self, values: Iterable[float]) -> list[float]:
        """The values, rounded as ``put`` rounds them."""
        return _unpack(memoryview(pack(values, self._dtype)), self._dtype)

    def put(self, values: Iterable[float]) -> None:
        """Write all elements. Each is rounded to F32, then to the array's dtype, ties to even."""
        self._buffer[:] = pack(values, self._dtype)


def pack(values: Iterable[float], dtype: str) -> bytes:
    """Round ``values`` to F32, then to ``dtype`` (F32, F16 or BF16), and return their bytes."""
    singles = array("f", values)
    if dtype == "F32":
        return singles.tobytes()
    if dtype == "F16":
        return b"".join(map(_f16_bytes, singles))
    return array("H", map(_bf16_bits, array("I", singles.tobytes()))).tobytes()


def _f16_bytes(value: float) -> bytes:
    try:
        return struct.pack("<e", value)
    except OverflowError:
        return struct.pack("<e", math.copysign(math.inf, value))


def _bf16_bits(bits: int) -> int:
    if bits & 0x7FFFFFFF > 0x7F800000:  # NaN: rounding could turn it into infinity
        return bits >> 16 | 0x40
    last_kept_bit = (bits >> 16) & 1  # adding it rounds a tie to even
    return (bits + 0x7FFF + last_kept_bit) >> 16


def _unpack(data: memoryview, dtype: str) -> list[float]:
    if dtype == "F32":
        return array("f", bytes(data)).tolist()
    if dtype == "F16":
        return list(struct.unpack(f"<{data.nbytes // 2}e", data))
    wide = bytearray(2 * data.nbytes)
    wide[2::4] = data[0::2]
    wide[3::4] = data[1::2]
    return array("f", bytes(wide)).tolist()


def numbers_of(tensor: Stored) -> list[float]:
    """Decode a tensor of any format."""
    if tensor.dtype == "F4":
        return array("f", decode_e2m1(tensor.data, tensor.scale, tensor.size)).tolist()
    if tensor.dtype == "F8_E4M3":
        return array("f", decode_e4m3(tensor.data, tensor.scale.cast("f")[0])).tolist()
    return _unpack(tensor.data, tensor.dtype)


def write_numbers(tensor: Stored, values: Iterable[float]) -> None:
    """Round ``values`` to F32, and encode them into a tensor of any format."""
    singles = array("f", values).tolist()
    if tensor.dtype == "F4":
        tensor.data[:], tensor.scale[:] = encode_e2m1(singles)
    elif tensor.dtype == "F8_E4M3":
        tensor.data[:], tensor.scale.cast("f")[0] = encode_e4m3(singles)
    else:
        tensor.data[:] = pack(singles, tensor.dtype)


def encode_e4m3(values: Sequence[float]) -> tuple[bytes, float]:
    """Return the E4M3 codes and their scale. If a value is not finite, the scale is NaN."""
    if not all(map(math.isfinite, values)):
        return bytes(len(values)), math.nan
    exponent = _exponent(values, below=7)
    codes = bytearray()
    for value in values:
        sign = _E4M3_SIGN if math.copysign(1.0, value) < 0 else 0
        magnitude = math.ldexp(abs(value), -exponent)
        codes.append(sign | _nearest(magnitude, _E4M3_MIDPOINTS))
    return bytes(codes), math.ldexp(1.0, exponent)


def decode_e4m3(codes: Iterable[int], scale: float) -> Iterator[float]:
    """Decode E4M3 codes, and multiply them by ``scale``. The codes 127 and 255 are NaN."""
    for code in codes:
        unsigned = code & ~_E4M3_SIGN
        magnitude = _E4M3[unsigned] if unsigned < len(_E4M3) else math.nan
        yield (-magnitude if code & _E4M3_SIGN else magnitude) * scale


def encode_e2m1(values: Sequence[float]) -> tuple[bytes, bytes]:
    """Return the codes, two per byte and padded to whole blocks, and a scale byte for each block.

    A block with a non-finite value gets the scale byte 255, which means NaN.
    """
    packed = bytearray()
    scales = bytearray()
    for start in range(0, len(values), BLOCK):
        block = values[start : start + BLOCK]
        codes = [0] * BLOCK
        if all(map(math.isfinite, block)):
            exponent = _exponent(block, below=2)
            scales.append(exponent + _SCALE_BIAS)
            for index, value in enumerate(block):
                sign = _E2M1_SIGN if value < 0 else 0
                magnitude = math.ldexp(abs(value), -exponent)
                codes[index] = sign | _nearest(magnitude, _E2M1_MIDPOINTS)
        else:
            scales.append(_NAN_SCALE)
        packed += bytes(low | (high << 4) for low, high in batched(codes, 2))
    return bytes(packed), bytes(scales)


def decode_e2m1(packed: Sequence[int], scales: Sequence[int], count: int) -> Iterator[float]:
    """Decode the first ``count`` values. A block whose scale byte is 255 decodes to NaN."""
    for index in range(count):
        high, low = divmod(packed[index // 2], 16)
        code = high if index % 2 else low
        power = scales[index // BLOCK]
        scale = math.nan if power == _NAN_SCALE else math.ldexp(1.0, power - _SCALE_BIAS)
        magnitude = _E2M1[code & ~_E2M1_SIGN]
        yield (-magnitude if code & _E2M1_SIGN else magnitude) * scale


def _exponent(values: Sequence[float], below: int) -> int:
    """The scale's exponent: ``⌊log2 largest⌋ − below`` within fp32's range, and 0 for zeros."""
    largest = max(map(abs, values), default=0.0)
    if largest == 0:
        return 0
    _, exponent = math.frexp(largest)
    return min(max(exponent - 1 - below, -126), 127)


def _nearest(magnitude: float, midpoints: Sequence[float]) -> int:
    """The code of the nearest value. Ties go to the even code, and large values saturate."""
    code = bisect_left(midpoints, magnitude)
    tie = code < len(midpoints) and midpoints[code] == magnitude
    return code + 1 if tie and code % 2 == 1 else code
