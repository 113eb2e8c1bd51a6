"""Codecs that give the bytes of ``formats.py`` three to ten times as fast on a CPU.

They use the staging buffers "sizes", "wide" and "bytes".
"""

import numpy as np

from gradientmail.arithmetic import formats
from gradientmail.arithmetic.numpy.arrays import Values, staging
from gradientmail.utils.schema import BLOCK

PAIRS = np.array(formats.e2m1_pairs(), np.float32)
"""The two values of each byte of F4."""
POWERS = np.array(formats.e8m0_values(), np.float32)
"""The value of each byte as a scale of F4."""
SQUARES = np.square(PAIRS).sum(axis=1)
"""The sum of the two squares in each byte of F4."""
_WORD_SQUARES = np.add.outer(SQUARES, SQUARES).reshape(-1)

# E2M1 values are 1/2 apart for codes 0-4, 1 apart for codes 4-6, and 2 apart for codes 6-7. So are
# fp32 numbers from 2^22, 2^23 and 2^24 on. Adding such a number rounds a value to that spacing,
# with ties to even, and leaves a candidate for its code in the lowest byte. The smallest is right.
_ROUNDERS = np.array([[2.0**22], [2.0**23 + 2], [2.0**24 + 8]], np.float32)


def encode_f4(values: Values, data: Values, scales: Values) -> None:
    """Encode whole blocks."""
    rows = staging("bytes", 4 * values.size, np.uint8).reshape(4, -1)
    signs = rows[0]
    candidates = rows[1:]
    np.less(values, 0.0, out=signs.view(bool))
    sizes = np.abs(values, out=staging("sizes", values.size))

    # Scale each block by the exponent field of its largest magnitude.
    largest = np.maximum.reduceat(sizes.view(np.int32), np.arange(0, sizes.size, BLOCK))
    fields = np.where(largest, np.maximum((largest >> 23) - 2, 1), 127)
    np.copyto(scales, fields, casting="unsafe")
    blocks = sizes.reshape(-1, BLOCK)
    np.multiply(blocks, POWERS[254 - fields, None], out=blocks)

    # Round each magnitude to its code, and add the sign.
    rounded = np.add(sizes, _ROUNDERS, out=staging("wide", 3 * sizes.size).reshape(3, -1))
    np.copyto(candidates, rounded.view(np.int32), casting="unsafe")
    codes = np.minimum.reduce(candidates, out=sizes.view(np.uint8)[: sizes.size], initial=7)
    np.multiply(signs, 8, out=signs)
    np.bitwise_or(codes, signs, out=codes)

    pairs = codes.view(np.uint16)
    np.multiply(pairs, 0x110, out=pairs)  # puts both codes into the high byte
    np.right_shift(pairs, 8, out=data, casting="unsafe")


def decode_f4(data: Values, scales: Values, out: Values) -> None:
    """Decode whole blocks."""
    indices = staging("bytes", data.size, np.intp)  # or ``take`` would allocate them
    np.copyto(indices, data)
    np.take(PAIRS.view(np.uint64), indices, out=out.view(np.uint64), mode="clip")
    blocks = out.reshape(-1, BLOCK)
    np.multiply(blocks, np.take(POWERS, scales, mode="clip")[:, None], out=blocks)


def squares_by_scale(data: Values, scales: Values) -> Values:
    """For each byte, return the exact ``Σ x²`` of the F4 blocks with that scale, unscaled."""
    words = data.view(np.uint16)
    indices = staging("bytes", words.size, np.intp)
    np.copyto(indices, words)
    squares = np.take(_WORD_SQUARES, indices, out=staging("wide", words.size), mode="clip")
    return np.bincount(scales, np.einsum("ij->i", squares.reshape(scales.size, -1)), minlength=256)


def encode_f8(values: Values, scale: float) -> Values:
    """Return the codes of ``values / scale``, whose magnitudes are up to 256.

    It computes two candidates for each code:

    * Below 2^-6, E4M3 values are multiples of 2^-9. That is also the spacing of fp32 at 2^14, so
      adding 2^14 leaves the code in the lowest bits.
    * From 2^-6 on, the code is the fp32 bit pattern without its lowest 20 bits, adjusted for the
      different exponent bias. To round to nearest even, 2^19 - 1 and the lowest kept bit are added
      before the shift.

    The second candidate is raised to at least 8. The smaller of the two is then always correct.
    """
    sizes = np.multiply(values, np.float32(1 / scale), out=staging("sizes", values.size))
    np.abs(sizes, out=sizes)
    bits = sizes.view(np.int32)
    code = np.right_shift(bits, 20, out=staging("wide", values.size, np.int32))
    np.bitwise_and(code, 1, out=code)
    np.add(code, bits, out=code)
    np.add(code, 0x7FFFF - ((127 - 7) << 23), out=code)
    np.right_shift(code, 20, out=code)
    np.maximum(code, 8, out=code)
    np.add(sizes, np.float32(2.0**14), out=sizes)
    np.subtract(bits, np.float32(2.0**14).view(np.int32), out=bits)
    data = np.minimum(code, bits, out=code).astype(np.uint8)
    data |= np.signbit(values).view(np.uint8) * np.uint8(128)
    return data
