"""Defines the quantized formats of payloads. Both store ``x / 2^k``, rounded to nearest even.

**F8_E4M3** has one ``k = ⌊log2 max|x|⌋ − 7`` for the tensor. Its scale is ``2^k`` as an F32.

**F4** is E2M1, as in the OCP Microscaling formats. The flat tensor is padded with zeros to blocks
of 32. Each block has its own ``k = ⌊log2 max|x|⌋ − 2``, and its scale is the byte ``k + 127``. The
codes 0 to 7 stand for the magnitudes 0, ½, 1, 1½, 2, 3, 4 and 6; larger ones become 6. A negative
element adds 8 to its code. Each byte holds two codes, the first in its low half.

If all elements are zero, ``k`` is 0. Otherwise it is at least −126. Decoding is exact.
"""

import math
from typing import NamedTuple

from gradientmail.arithmetic.library import Array, ArrayLibrary
from gradientmail.utils.schema import BLOCK

NOT_FINITE_SCALE = 255 - 2
"""The scale's byte in an F4 block with a NaN or an infinity: their exponent field, less 2."""


class SmallFloat(NamedTuple):
    """A binary floating-point format of at most eight bits, without infinities."""

    mantissa_bits: int
    least_exponent: int
    """The exponent of its smallest normal number."""

    def magnitude(self, code: int) -> float:
        """Return the value of a code without its sign."""
        binade = max((code >> self.mantissa_bits) - 1, 0)
        steps = code - (binade << self.mantissa_bits)
        return math.ldexp(steps, binade + self.least_exponent - self.mantissa_bits)

    def nearest_codes(self, xp: ArrayLibrary, sizes: Array) -> Array:
        """Invert ``magnitude`` for float32 ``sizes``. Ties go to the even code. Returns uint8."""
        least_field = 127 + self.least_exponent
        fields = xp.clip(sizes.view(xp.int32) >> 23, least_field, None)
        steps = xp.round(sizes * _power_of_two(xp, 254 + self.mantissa_bits - fields))
        binades = xp.astype(fields, xp.uint8) - least_field
        return xp.astype(steps, xp.uint8) + (binades << self.mantissa_bits)


E2M1 = SmallFloat(mantissa_bits=1, least_exponent=0)
E4M3 = SmallFloat(mantissa_bits=3, least_exponent=-6)


def _power_of_two(xp: ArrayLibrary, fields: Array) -> Array:
    """Return ``2^(field − 127)`` for int32 ``fields`` from 1 to 254."""
    return (fields << 23).view(xp.float32)


def encode_f4(xp: ArrayLibrary, values: Array) -> tuple[Array, Array]:
    """Return the data and the scales of flat float32 ``values``, both as uint8."""
    if padding := -values.shape[0] % BLOCK:
        values = xp.pad(values, [(0, padding)])
    blocks = values.reshape(-1, BLOCK)
    sizes = xp.abs(blocks)
    largest = xp.max(sizes.view(xp.int32), axis=1, keepdims=True)  # as bits, a NaN is the largest
    scales = xp.where(largest > 0, xp.clip((largest >> 23) - 2, 1, None), 127)
    sizes *= _power_of_two(xp, 254 - scales)
    codes = xp.clip(E2M1.nearest_codes(xp, sizes), None, 7)
    codes |= xp.astype(blocks < 0, xp.uint8) << 3
    data = codes[:, 0::2] | codes[:, 1::2] << 4
    return data.reshape(-1), xp.astype(scales, xp.uint8).reshape(-1)


def decode_f4(xp: ArrayLibrary, data: Array, scales: Array) -> Array:
    """Return the flat float32 values of F4, including the padding."""
    blocks = xp.take(xp.constant(e2m1_pairs), data, axis=0).reshape(-1, BLOCK)
    blocks *= xp.take(xp.constant(e8m0_values), scales, axis=0).reshape(-1, 1)
    return blocks.reshape(-1)


def e2m1_pairs() -> list[tuple[float, float]]:
    """List the two values that each byte of F4 stands for."""
    values = [sign * E2M1.magnitude(code) for sign in (1, -1) for code in range(8)]
    return [(low, high) for high in values for low in values]


def e8m0_values() -> list[float]:
    """List the factor that each byte stands for as a scale of F4."""
    return [*(2.0 ** (byte - 127) for byte in range(255)), math.nan]


def f8_scale(largest: float) -> float:
    """Return the scale of an F8_E4M3 tensor whose largest magnitude is ``largest``."""
    _, exponent = math.frexp(largest)
    return 2.0 ** max(exponent - 1 - 7, -126) if largest else 1.0


def encode_f8(xp: ArrayLibrary, values: Array, scale: float) -> Array:
    """Return the uint8 codes of flat float32 ``values``, given their tensor's ``f8_scale``."""
    signs = xp.astype(values.view(xp.int32) < 0, xp.uint8) << 7  # also of −0
    return E4M3.nearest_codes(xp, xp.abs(values) * (1 / scale)) | signs


def decode_f8(xp: ArrayLibrary, data: Array, scale: float) -> Array:
    """Return the flat float32 values of F8_E4M3."""
    return xp.take(xp.constant(e4m3_values) * scale, data, axis=0)


def e4m3_values() -> list[float]:
    """List the value that each byte stands for in E4M3."""
    magnitudes = [*map(E4M3.magnitude, range(127)), math.nan]
    return [math.copysign(magnitude, sign) for sign in (1, -1) for magnitude in magnitudes]
