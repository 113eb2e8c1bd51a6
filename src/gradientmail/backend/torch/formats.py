"""Encodes and decodes CPU tensors in exactly the formats that ``Backend.encode`` specifies."""

import math
from collections.abc import Callable, Iterable, Iterator

from gradientmail.backend.torch.chunks import Tensor, constant, pieces, torch
from gradientmail.utils.pool import PIECE
from gradientmail.utils.schema import BLOCK

type Pieces = Callable[[], Iterable[Tensor]]
"""Each call iterates over an F32 array from its start, in flat pieces."""


def convert(source: Tensor, target: Tensor, dtype: str) -> None:
    """Convert between F32, F16 and BF16, rounding to nearest even."""
    if dtype not in ("F32", "F16", "BF16"):
        raise ValueError(f"unknown format {dtype!r}, or its scale is missing")
    target.view(-1).copy_(source.view(-1))


def _encode_e4m3(read: Pieces, data: Tensor, scale: Tensor) -> bool:
    maxima = [float(piece.abs().amax()) for piece in read()]
    if not all(map(math.isfinite, maxima)):
        return False
    largest = max(maxima, default=0.0)
    # A subnormal's exponent field reads -127, and its true exponent is lower. Both clamp to -126.
    exponent = min(max(math.frexp(largest)[1] - 1 - 7, -126), 127) if largest else 0
    scale.fill_(2.0**exponent)
    for piece, target in zip(read(), pieces(data), strict=True):
        # At most 256 after scaling, within the format's 448; the cast rounds to nearest even.
        target.copy_(piece * constant(2.0**-exponent))
    return True


_E4M3_VALUES = torch.arange(256, dtype=torch.uint8, device="cpu").view(torch.float8_e4m3fn).float()


def _decode_e4m3(data: Tensor, scale: Tensor) -> Iterator[Tensor]:
    table = _E4M3_VALUES * scale
    return (table.index_select(0, codes.int()) for codes in pieces(data.view(torch.uint8)))


def _blocks(data: Tensor, scale: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """The codes and the scales of each piece."""
    return zip(pieces(data, PIECE // 2), pieces(scale, PIECE // BLOCK), strict=True)


# The method is that of NumPy's backend, which explains these numbers.
_ROUNDERS = torch.tensor([2.0**22, 2.0**23 + 2, 2.0**24 + 8], dtype=torch.float32, device="cpu")


def _encode_e2m1(read: Pieces, data: Tensor, scale: Tensor) -> bool:
    for piece, (packed, scales) in zip(read(), _blocks(data, scale), strict=True):
        padding = -piece.numel() % BLOCK
        padded = torch.cat([piece, piece.new_zeros(padding)]) if padding else piece
        blocks = padded.view(-1, BLOCK)

        # Scale each block by the exponent field of its largest magnitude.
        magnitudes = blocks.abs()
        largest = magnitudes.view(torch.int32).amax(dim=1)
        fields = ((largest >> 23) - 2).clamp_min_(1)
        fields.masked_fill_(largest == 0, 127)  # zeros get the scale 1
        if fields.amax() >= 255 - 2:  # a NaN or an infinity
            return False
        scales.copy_(fields)
        inverse_scales = ((254 - fields) << 23).view(torch.float32)
        magnitudes.mul_(inverse_scales[:, None])

        # Round each magnitude to its code, and add the sign.
        candidates = (magnitudes + _ROUNDERS[:, None, None]).view(torch.int32).byte()
        codes = candidates.amin(dim=0).clamp_max_(7)
        codes.add_(blocks < 0, alpha=8)
        pairs = codes.view(-1, 2)
        torch.add(pairs[:, 0], pairs[:, 1], alpha=16, out=packed)
    return True


_E2M1 = torch.tensor(  # an explicit dtype, since the user may have changed the default
    [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0], dtype=torch.float32, device="cpu"
)
_E2M1_SIGNED = torch.cat([_E2M1, -_E2M1])
# A table of each byte's two values as one 64-bit word, so that a look-up gives both.
_E2M1_PAIRS = torch.stack([_E2M1_SIGNED.repeat(16), _E2M1_SIGNED.repeat_interleave(16)], 1)
_E2M1_WORDS = _E2M1_PAIRS.view(torch.int64).view(-1)
_E8M0_VALUES = (torch.arange(256, dtype=torch.int32, device="cpu") << 23).view(torch.float32)
_E8M0_VALUES[0] = 2.0**-127
_E8M0_VALUES[255] = math.nan


def _decode_e2m1(data: Tensor, scale: Tensor) -> Iterator[Tensor]:
    for packed, scales in _blocks(data, scale):
        values = _E2M1_WORDS.index_select(0, packed.int()).view(torch.float32).view(-1, BLOCK)
        factors = _E8M0_VALUES.index_select(0, scales.int())
        values.mul_(factors[:, None])
        yield values.view(-1)


ENCODERS: dict[str, Callable[[Pieces, Tensor, Tensor], bool]] = {
    "F8_E4M3": _encode_e4m3,
    "F4": _encode_e2m1,
}
"""Each encoder writes data and scale. If a value is not finite, it returns False, and its output is
undefined."""

DECODERS: dict[str, Callable[[Tensor, Tensor], Iterator[Tensor]]] = {
    "F8_E4M3": _decode_e4m3,
    "F4": _decode_e2m1,
}
"""Each decoder yields F32 pieces. The last may be padded."""
