"""Encodes and decodes NumPy arrays in exactly the formats that ``Backend.encode`` specifies.

E4M3 and E2M1 data are arrays of bytes here, so they need no package other than NumPy.
"""

import math
from collections.abc import Callable, Iterator
from functools import cache

from gradientmail.backend.numpy.chunks import CHUNK, Values, chunks, np, scratch
from gradientmail.schema import BLOCK

type Pieces = Callable[[], Iterator[Values]]
"""Each call iterates over a tensor from its start, in flat fp32 pieces of ``CHUNK`` elements."""


def pieces_of(x: Values) -> Pieces:
    """The pieces of an array that is in memory."""
    return lambda: (piece for (piece,) in chunks(x))


def convert(source: Values, target: Values, dtype: str) -> None:
    """Convert between F32, F16 and BF16. Raises ``ValueError`` for any other ``dtype``."""
    if dtype not in ("F32", "F16", "BF16"):
        raise ValueError(f"unknown format {dtype!r}, or its scale is missing")
    for x, out in chunks(source, target):
        np.copyto(out, x, casting="unsafe")


def _encode_e4m3(pieces: Pieces, data: Values, scale: Values) -> bool:
    magnitudes, codes, others = scratch(data), scratch(data, np.int32), scratch(data, np.int32)
    largest = 0.0
    for piece in pieces():
        # The maximum is NaN or infinite if any element is.
        most = float(np.abs(piece, out=magnitudes[: piece.size]).max())
        if not math.isfinite(most):
            return False
        largest = max(largest, most)
    # A subnormal's exponent field reads -127, and its true exponent is lower. Both clamp to -126.
    exponent = min(max(math.frexp(largest)[1] - 1 - 7, -126), 127) if largest else 0
    scale.fill(2.0**exponent)
    inverse = np.float32(2.0**-exponent)
    for piece, (target,) in zip(pieces(), chunks(data), strict=True):
        count = piece.size
        scaled = np.multiply(piece, inverse, out=magnitudes[:count])
        np.abs(scaled, out=scaled)
        code = _e4m3_codes(scaled, codes[:count], others[:count])
        # Move the sign from bit 31 to bit 7. This keeps the sign of -0, too.
        sign = np.right_shift(piece.view(np.int32), 24, out=others[:count])
        np.bitwise_and(sign, 128, out=sign)
        np.bitwise_or(code, sign, out=code)
        np.copyto(target, code, casting="unsafe")
    return True


def _e4m3_codes(scaled: Values, code: Values, other: Values) -> Values:
    """Write the E4M3 codes of ``scaled``, which holds magnitudes up to 256, into ``code``.

    Overwrites ``scaled`` and ``other``. It computes two candidates for each code:

    * Below 2^-6, E4M3 values are multiples of 2^-9. That is also the spacing of fp32 at 2^14, so
      adding 2^14 leaves the code in the lowest bits.
    * From 2^-6 on, the code is the fp32 bit pattern without its lowest 20 bits, adjusted for the
      different exponent bias. To round to nearest even, 2^19 - 1 and the lowest kept bit are added
      before the shift.

    The second candidate is raised to at least 8. The smaller of the two is then always correct.
    """
    bits = scaled.view(np.int32)
    np.right_shift(bits, 20, out=code)
    np.bitwise_and(code, 1, out=code)
    np.add(code, bits, out=code)
    np.add(code, 0x7FFFF - ((127 - 7) << 23), out=code)
    np.right_shift(code, 20, out=code)
    np.maximum(code, 8, out=code)
    np.add(scaled, np.float32(2.0**14), out=scaled)
    np.subtract(bits, int(np.float32(2.0**14).view(np.int32)), out=other)
    return np.minimum(code, other, out=code)


@cache
def _e4m3_values() -> Values:
    """A table of the value that each of the 256 bytes stands for in E4M3."""
    code = np.arange(128)
    exponent, mantissa = code >> 3, code & 7
    leading = np.where(exponent > 0, 8, 0)
    values = np.ldexp((leading + mantissa).astype(np.float32), np.maximum(exponent, 1) - 10)
    values[127] = math.nan
    return np.concatenate([values, -values]).astype(np.float32)


def _decode_e4m3(data: Values, scale: Values, targets: Iterator[Values]) -> Iterator[Values]:
    table, factor = _e4m3_values(), np.float32(scale[()])
    for (codes,), target in zip(chunks(data), targets, strict=True):
        np.take(table, codes, out=target, mode="clip")
        yield np.multiply(target, factor, out=target)


def _blocks(data: Values, scale: Values) -> Iterator[tuple[Values, Values]]:
    """The codes and the scales of each piece. ``CHUNK`` is a whole number of blocks."""
    for start in range(0, scale.size, CHUNK // BLOCK):
        stop = start + CHUNK // BLOCK
        yield data[start * BLOCK // 2 : stop * BLOCK // 2], scale[start:stop]


def _encode_e2m1(pieces: Pieces, data: Values, scale: Values) -> bool:
    finite = True
    for values, (packed, scales) in zip(pieces(), _blocks(data, scale), strict=True):
        padding = -values.size % BLOCK
        whole = np.append(values, np.zeros(padding, np.float32)) if padding else values
        finite &= _encode_blocks(whole, packed, scales)
    return finite


# Each constant is 2**23 plus an offset. In a range where E2M1 values are evenly spaced, a value's
# code is value / spacing + offset. The spacings 1/2, 1 and 2 have the offsets 0, 2 and 4.
_STEP_HALF, _STEP_1, _STEP_2 = (np.float32(2.0**23 + offset) for offset in (0, 2, 4))
_LARGEST_CODE = np.float32(2.0**23 + 7)
_HALF, _TWO = np.float32(0.5), np.float32(2.0)


def _encode_blocks(x: Values, packed: Values, scales: Values) -> bool:
    """Encode one piece of whole blocks; return whether all of it is finite."""
    magnitude = np.abs(x)
    field = _exponent_fields(magnitude)
    np.copyto(scales, field, casting="unsafe")
    inverse = ((254 - field) << 23).astype(np.int32).view(np.float32)
    blocks = magnitude.reshape(-1, BLOCK)
    np.multiply(blocks, inverse[:, None], out=blocks)
    # Values are 1/2 apart for codes 0-4, 1 apart for codes 4-6, and 2 apart for codes 6-7. Each
    # spacing gives a candidate code, and the smallest is correct. From 2**23 on, fp32 numbers are
    # 1 apart, so adding 2**23 rounds to a whole number, with ties to even.
    code = np.multiply(magnitude, _TWO)
    np.add(code, _STEP_HALF, out=code)
    other = np.add(magnitude, _STEP_1)
    np.minimum(code, other, out=code)
    np.multiply(magnitude, _HALF, out=other)
    np.add(other, _STEP_2, out=other)
    np.minimum(code, other, out=code)
    np.minimum(code, _LARGEST_CODE, out=code)
    codes = code.view(np.int32).astype(np.uint8)
    np.bitwise_or(codes, np.left_shift((x < 0.0).view(np.uint8), 3), out=codes)
    pairs = codes.reshape(-1, 2)
    np.bitwise_or(pairs[:, 0], np.left_shift(pairs[:, 1], 4), out=packed)
    return bool(field.max() < 255 - 2)


def _exponent_fields(magnitude: Values) -> Values:
    """The scale byte ``k + 127`` of each block; 127 for a block of zeros."""
    largest = magnitude
    # Take the maximum pairwise, because NumPy's reduction over short rows is slow.
    for _ in range(BLOCK.bit_length() - 1):
        largest = np.maximum(largest[::2], largest[1::2])
    field = np.maximum((largest.view(np.int32) >> 23) - 2, 1)
    field[largest == 0.0] = 127
    return field


@cache
def _e2m1_pairs() -> Values:
    """A table of each byte's two values as one 64-bit word, so that a look-up gives both."""
    magnitudes = np.array([0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0], np.float32)
    values = np.concatenate([magnitudes, -magnitudes])
    return np.stack([np.tile(values, 16), values.repeat(16)], axis=1).view(np.uint64).reshape(-1)


@cache
def _e8m0_values() -> Values:
    """``2^(byte − 127)`` for every byte; 255 is NaN."""
    values = np.ldexp(np.float32(1.0), np.arange(256) - 127)
    values[255] = math.nan
    return values.astype(np.float32)


def _decode_e2m1(data: Values, scale: Values, targets: Iterator[Values]) -> Iterator[Values]:
    pairs, powers = _e2m1_pairs(), _e8m0_values()
    for target, (packed, scales) in zip(targets, _blocks(data, scale), strict=True):
        values = np.take(pairs, packed, mode="clip").view(np.float32).reshape(-1, BLOCK)
        factors = np.take(powers, scales, mode="clip")[:, None]
        if target.size % BLOCK:
            np.copyto(target, np.multiply(values, factors).reshape(-1)[: target.size])
        else:
            np.multiply(values, factors, out=target.reshape(-1, BLOCK))
        yield target


ENCODERS: dict[str, Callable[[Pieces, Values, Values], bool]] = {
    "F8_E4M3": _encode_e4m3,
    "F4": _encode_e2m1,
}
"""Each encoder writes data and scale. If a value is not finite, it returns False, and its output is
undefined."""

DECODERS: dict[str, Callable[[Values, Values, Iterator[Values]], Iterator[Values]]] = {
    "F8_E4M3": _decode_e4m3,
    "F4": _decode_e2m1,
}
"""Each decoder fills the given pieces from data and scale, and yields each once it is written."""
