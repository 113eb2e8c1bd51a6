"""Encodes and decodes CPU tensors in exactly the formats that ``Backend.encode`` specifies.

Encoders read an array piece by piece, and decoders write it piece by piece. Intermediate results
stay in the cache, in scratch memory that every piece reuses.
"""

import math
from collections.abc import Callable, Iterable, Iterator

from gradientmail.backend.torch.chunks import (
    Tensor,
    again,
    chunks,
    constant,
    cut,
    piece_size,
    scratch,
    torch,
)
from gradientmail.schema import BLOCK

type Pieces = Callable[[], Iterable[Tensor]]
"""Each call iterates over an F32 array from its start, in flat pieces. A piece is valid only until
the next one is taken."""


def convert(source: Tensor, target: Tensor, dtype: str) -> None:
    """Convert between F32, F16 and BF16, rounding to nearest even."""
    if dtype not in ("F32", "F16", "BF16"):
        raise ValueError(f"unknown format {dtype!r}, or its scale is missing")
    for x, out in chunks(source, target, size=piece_size()):
        out.copy_(x)


def _encode_e4m3(pieces: Pieces, size: int, data: Tensor, scale: Tensor) -> bool:
    largest, values = 0.0, scratch(data, size=size)
    for piece in pieces():
        top = float(torch.abs(piece, out=values[: piece.numel()]).amax())
        if not math.isfinite(top):
            return False
        largest = max(largest, top)
    # A subnormal's exponent field reads -127, and its true exponent is lower. Both clamp to -126.
    exponent = min(max(math.frexp(largest)[1] - 1 - 7, -126), 127) if largest else 0
    scale.fill_(2.0**exponent)
    inverse = constant(2.0**-exponent)
    for piece, (target,) in zip(pieces(), chunks(data, size=size), strict=True):
        # At most 256 after scaling, within the format's 448; the cast rounds to nearest even.
        target.copy_(torch.mul(piece, inverse, out=values[: piece.numel()]))
    return True


_E4M3_VALUES = torch.arange(256, dtype=torch.uint8, device="cpu").view(torch.float8_e4m3fn).float()


def _decode_e4m3(
    data: Tensor, scale: Tensor, targets: Iterable[Tensor], size: int
) -> Iterator[Tensor]:
    index = scratch(data, torch.int32, size)
    for (codes,), target in zip(chunks(data.view(torch.uint8), size=size), targets, strict=True):
        torch.index_select(_E4M3_VALUES, 0, index[: codes.numel()].copy_(codes), out=target)
        yield target.mul_(scale)


# The encoder rounds to F4 with a single cast to F16. This works as follows, where a "unit" is the
# smallest positive F16 number.
#
# F16 numbers are 1 unit apart up to 2^11 units, then 2 apart, then 4. E2M1 values are 1/2, then 1,
# then 2 apart, so their spacing doubles in the same way. The input is scaled so that 1/2 becomes
# 509 units. Every midpoint between two E2M1 values is then a midpoint between two F16 numbers.
# Since 509 mod 4 is 1, the even F16 number is on the side of the even code, so the cast breaks ties
# as E2M1 does.
#
# To get the code, the F16 number is multiplied by 1 + 12/2^11, and its bits are read as an integer.
# That integer is at least 512 * i - 256 if and only if the value rounds to code i or higher.
_STEP = 2 * 509 * 2.0**-24
_EVEN_OUT = constant(1 + 12 / 2**11, torch.float16)
_HALF_A_CODE = constant(256, torch.int16)
_LARGEST_CODE = constant(8 * 512 - 1 - 256, torch.int16)
# Adding 256 puts the code into bits 9 to 11. Bit 12 is the code's sign. For a negative element, it
# is set by subtracting the bit pattern of an F16 1.0 four times. One multiplication then joins the
# codes of two elements in bits 21 to 28.
_TO_BIT_12 = -4
_CODES, _TOGETHER = constant(0x1E001E00, torch.int32), constant(1 + (1 << 12), torch.int32)
_TO_BYTE = constant(21, torch.int32)

_ZERO = constant(0.0)
_EXPONENT, _INFINITE = constant(255 << 23, torch.int32), 255 << 23
_LEAST, _LEAST_FIELD = constant(3 << 23, torch.int32), 3 << 23
_ZEROS_FIELD = 127 + 2 << 23
# Subtracting a block's exponent field from these bits gives its factor: 1 / (2 * scale) for
# _HALVED, and _STEP / scale for _IN_STEPS.
_HALVED, _HALVED_TO_STEPS = constant(255 << 23, torch.int32), constant(2 * _STEP)
_STEPS = int(constant(_STEP).view(torch.int32)) + (256 - 127 << 23)
_IN_STEPS, _TOO_LARGE = constant(_STEPS, torch.int32), _STEPS & _INFINITE
"""If a block's exponent field is ``_TOO_LARGE`` or more, its factor would be subnormal. The encoder
then applies it as two factors."""


class _BlockEncoder:
    """Encodes piece after piece as F4, reusing the same scratch memory and views."""

    def __init__(self, size: int, *, any_scale: bool) -> None:
        """Allocate scratch for pieces of ``size`` elements, a whole number of blocks."""

        def blank(dtype: torch.dtype, count: int = size) -> Tensor:
            return torch.empty(count, dtype=dtype, device="cpu")

        self.size, self._any_scale = size, any_scale
        self._magnitude, self._negative = blank(torch.float32), blank(torch.float32)
        self._rows = self._magnitude.view(-1, BLOCK)
        self._row_bits = self._magnitude.view(torch.int32).view(-1, BLOCK)
        self._rounded, self._sign = blank(torch.float16), blank(torch.float16)
        self._codes, self._signs = self._rounded.view(torch.int16), self._sign.view(torch.int16)
        self._pairs = self._codes.view(torch.int32)
        self._inverse = blank(torch.int32, size // BLOCK)
        self._factor = self._inverse.view(torch.float32).view(-1, 1)

    def encode(self, x: Tensor, packed: Tensor, largest: Tensor) -> None:
        """Encode ``x`` into ``packed``. ``largest`` gets the bits of each block's ``max|x|``."""
        torch.abs(x, out=self._magnitude)
        self._sign.copy_(torch.lt(x, _ZERO, out=self._negative))  # false for -0.0
        torch.amax(self._row_bits, dim=1, out=largest)
        self._to_steps(largest)
        self._rounded.copy_(self._magnitude).mul_(_EVEN_OUT)
        self._codes.clamp_max_(_LARGEST_CODE).add_(_HALF_A_CODE).add_(self._signs, alpha=_TO_BIT_12)
        self._pairs.bitwise_and_(_CODES).mul_(_TOGETHER)
        packed.copy_(self._pairs.bitwise_right_shift_(_TO_BYTE))

    def _to_steps(self, largest: Tensor) -> None:
        """Divide the magnitudes by ``2^k``, and scale them so that 1/2 is 509 units of F16."""
        fields = torch.bitwise_and(largest, _EXPONENT, out=self._inverse)
        if self._any_scale:
            torch.sub(_HALVED, fields.clamp_min_(_LEAST), out=fields)
            self._rows.mul_(self._factor)
            self._magnitude.mul_(_HALVED_TO_STEPS)
        else:
            torch.sub(_IN_STEPS, fields, out=fields)
            self._rows.mul_(self._factor)


def _encode_e2m1(pieces: Pieces, size: int, data: Tensor, scale: Tensor) -> bool:
    if not data.numel():
        return True
    least, largest = _encode_blocks(pieces(), size, data, scale, any_scale=False)
    if largest >= _INFINITE:
        return False
    if least < _LEAST_FIELD or largest >= _TOO_LARGE:
        _encode_blocks(pieces(), size, data, scale, any_scale=True)
    return True


def _encode_blocks(
    pieces: Iterable[Tensor], size: int, data: Tensor, scale: Tensor, *, any_scale: bool
) -> tuple[int, int]:
    """Write codes and scales. Return the lowest and highest of the blocks' maxima, as fp32 bits.

    Without ``any_scale`` it is faster, but it gives wrong codes for blocks whose maximum is very
    small or very large.
    """
    encoder: _BlockEncoder | None = None
    each, each_packed = iter(pieces), cut(data, size // 2)
    memory, ranges = scratch(scale, torch.int32), list[tuple[int, int]]()
    for (scales,), largest in zip(chunks(scale), again(memory, scale), strict=True):
        for part in largest.split(size // BLOCK):
            piece, packed = next(each), next(each_packed)
            missing = -piece.numel() % BLOCK
            x = torch.cat([piece, piece.new_zeros(missing)]) if missing else piece
            if encoder is None or encoder.size != x.numel():
                encoder = _BlockEncoder(x.numel(), any_scale=any_scale)
            encoder.encode(x, packed, part)
        ranges.append(_write_scales(largest, scales))
    lows, highs = zip(*ranges, strict=True)
    return min(lows), max(highs)


def _write_scales(largest: Tensor, scales: Tensor) -> tuple[int, int]:
    """Write each block's byte ``k + 127``; return the minimum and maximum of ``largest``.

    Zeros in ``largest`` are first replaced by the bits of 4.0, which gives those blocks ``k = 0``.
    """
    largest.masked_fill_(largest.eq(0), _ZEROS_FIELD)
    low, high = torch.aminmax(largest)
    scales.copy_(largest.clamp_min(_LEAST_FIELD).bitwise_right_shift_(23).sub_(2))
    return int(low), int(high)


_E2M1 = torch.tensor(  # an explicit dtype, since the user may have changed the default
    [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0], dtype=torch.float32, device="cpu"
)
_E2M1_SIGNED = torch.cat([_E2M1, -_E2M1])
# A table of each byte's two values as one 64-bit word, so that a look-up gives both.
_E2M1_PAIRS = torch.stack([_E2M1_SIGNED.repeat(16), _E2M1_SIGNED.repeat_interleave(16)], 1)
_E2M1_WORDS = _E2M1_PAIRS.view(torch.int64).view(-1)
_E8M0_VALUES = (torch.arange(256, dtype=torch.int32, device="cpu") << 23).view(torch.float32)
_E8M0_VALUES[0], _E8M0_VALUES[255] = 2.0**-127, math.nan


def _decode_e2m1(
    data: Tensor, scale: Tensor, targets: Iterable[Tensor], size: int
) -> Iterator[Tensor]:
    if not data.numel():
        return
    index = fields = factors = torch.empty(0, device="cpu")
    for target, packed, scales in zip(
        targets, cut(data, size // 2), cut(scale, size // BLOCK), strict=True
    ):
        if index.numel() != packed.numel():
            index, fields = packed.int(), scales.int()
            factors = torch.empty_like(fields, dtype=torch.float32)
        torch.index_select(_E8M0_VALUES, 0, fields.copy_(scales), out=factors)
        index.copy_(packed)
        if target.numel() % BLOCK or target.storage_offset() % 2:
            words = torch.index_select(_E2M1_WORDS, 0, index)
            values = words.view(torch.float32).view(-1, BLOCK).mul_(factors.view(-1, 1))
            target.copy_(values.view(-1)[: target.numel()])
        else:  # writing straight into the target is twice as fast
            torch.index_select(_E2M1_WORDS, 0, index, out=target.view(torch.int64))
            target.view(-1, BLOCK).mul_(factors.view(-1, 1))
        yield target


ENCODERS: dict[str, Callable[[Pieces, int, Tensor, Tensor], bool]] = {
    "F8_E4M3": _encode_e4m3,
    "F4": _encode_e2m1,
}
"""Each encoder reads pieces of the given size, and writes data and scale. It returns whether all
values are finite."""

DECODERS: dict[str, Callable[[Tensor, Tensor, Iterable[Tensor], int], Iterator[Tensor]]] = {
    "F8_E4M3": _decode_e4m3,
    "F4": _decode_e2m1,
}
"""Each decoder fills F32 pieces of the given size, and yields each once it is written."""
