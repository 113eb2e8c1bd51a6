"""The backend contract's format tests, which compare every bit with reference tables."""

import math
from collections.abc import Callable

import numpy as np
import pytest
from tests.backend.contract.arithmetic import OverArrays
from tests.backend.contract.values import (
    BLOCK,
    LARGEST,
    TABLES,
    Floats,
    Placed,
    around,
    blank,
    decoded,
    draw,
    encoded,
    put,
    put_bytes,
    quantized,
    rounded,
)

from gradientmail.arithmetic import operations as ops
from gradientmail.arithmetic.chunks import each_chunk
from gradientmail.arithmetic.formulas import weighted_sums
from gradientmail.utils.schema import BITS

DTYPES = ("F32", "F16", "BF16")
FORMATS = ("F32", "F16", "BF16", "F8_E4M3", "F4")
every_format = pytest.mark.parametrize("dtype", FORMATS)
every_quantized = pytest.mark.parametrize("dtype", ["F8_E4M3", "F4"])


def _all_exponents(count: int, seed: int) -> Floats:
    """Random values that span all of fp32's exponents, so that the scales of blocks differ."""
    rng = np.random.default_rng(seed)
    values = np.ldexp(rng.standard_normal(count), rng.integers(-150, 125, count))
    return rounded(values, "F32")


def _bit_patterns(count: int, seed: int) -> Floats:
    """Random fp32 values with uniformly drawn bits. Non-finite ones are replaced by 1."""
    bits = np.random.default_rng(seed).integers(0, 2**32, count, dtype=np.uint32)
    values = bits.view(np.float32)
    return np.where(np.isfinite(values), values, np.float32(1.0))


def _block_by_block(seed: int) -> Floats:
    """Blocks of 32 values. The blocks differ widely in magnitude, and one is all zeros."""
    magnitudes = 10.0 ** np.arange(-38, 22, step=3)
    blocks = draw((len(magnitudes), BLOCK), seed).astype(np.float64) * magnitudes[:, None]
    blocks[7] = 0.0
    return rounded(blocks.reshape(-1), "F32")


def _listed(*values: float) -> Callable[[], Floats]:
    return lambda: np.array(values, np.float32)


INPUTS: dict[str, Callable[[], Floats]] = {
    "none": _listed(),
    "empty": lambda: np.zeros((3, 0, 2), np.float32),
    "0-d": lambda: np.array(-1.7, np.float32),
    "one": _listed(1.0),
    "one tiny": _listed(2.0**-149),
    "zeros": lambda: np.zeros(40, np.float32),
    "negative zeros": lambda: -np.zeros(33, np.float32),
    "negative zero beside others": _listed(-0.0, 1.0, -1.0, 0.0),
    "rounds to a negative zero": _listed(6.0, -0.1, -1e-30),
    "largest": _listed(LARGEST, -LARGEST, LARGEST / 2, 1.0),
    "largest alone": lambda: np.full(70, -LARGEST, np.float32),
    "smallest normal": _listed(2.0**-126, -(2.0**-126), 2.0**-127),
    "subnormal": _listed(1e-40, -3e-42, 2.0**-149, 0.0),
    "subnormal beside zeros": _listed(*[0.0] * 31, 2.0**-149),
    "many subnormal": lambda: draw((300,), seed=1) * np.float32(1e-41),
    "huge": lambda: draw((300,), seed=2) * np.float32(5e37),
    "a block of zeros": _listed(*[1.0] * 32, *[0.0] * 32, *[1e-9] * 3),
    "blocks": lambda: _block_by_block(seed=3),
    "small integers": lambda: np.round(draw((500,), seed=4) * 4).astype(np.float32),
    "31": lambda: draw((31,), seed=5),
    "33": lambda: draw((33,), seed=6),
    "65 in rows": lambda: draw((13, 5), seed=7),
    "three axes": lambda: draw((5, 7, 11), seed=8),
    "bit patterns": lambda: _bit_patterns(count=20_000, seed=9),
    "all exponents": lambda: _all_exponents(count=20_000, seed=10),
    # These are near the sizes at which a backend may cut a tensor into chunks.
    "31744": lambda: draw((31744,), seed=11),
    "31745": lambda: draw((31745,), seed=12),
    "32768": lambda: draw((32768,), seed=13),
    "32769": lambda: draw((32769,), seed=14),
    "65567": lambda: draw((3, 21845), seed=15),
    "70001": lambda: _all_exponents(count=70_001, seed=16),
    "131103": lambda: draw((131_103,), seed=17),
}
every_input = pytest.mark.parametrize("values", INPUTS.values(), ids=INPUTS)


def ties(dtype: str) -> list[float]:
    """A format's values, and the midpoints between them."""
    table = TABLES[dtype]
    midpoints = (table[1:] + table[:-1]) / 2.0
    return [*midpoints.tolist(), *table.tolist()]


class BackendFormats(OverArrays):
    """Tests that encoding and decoding are exact to the bit in every format."""

    def encode(self, x: Placed, dtype: str) -> tuple[Placed, Placed | None]:
        """Encode the F32 array ``x`` with the backend. Return the data and the scales, if any."""
        backend = self.make_backend()
        scale = None
        shape = x.spec.shape
        if dtype == "F4":
            blocks = math.ceil(x.spec.count / BLOCK)
            shape = (blocks * BLOCK,)
            scale = blank(backend, "F8_E8M0", (blocks,))
        elif dtype == "F8_E4M3":
            scale = blank(backend, "F32", ())
        data = blank(backend, dtype, shape)
        ops.convert(self.device, x.stored, quantized(data, scale, x.spec.count))
        return data, scale

    def decode(
        self, data: Placed, dtype: str, scale: Placed | None, shape: tuple[int, ...]
    ) -> Placed:
        """Decode ``data`` with the backend, into a new F32 array."""
        out = blank(self.make_backend(), "F32", shape)
        ops.convert(self.device, quantized(data, scale, out.spec.count), out.stored)
        return out

    def check(self, values: Floats, dtype: str) -> None:
        """Encode and decode ``values``, and compare every byte."""
        source = put(self.make_backend(), values)
        data, scale = self.encode(source, dtype)
        scales = scale.bytes() if scale else b""
        expected, expected_scales = encoded(values, dtype)
        assert scales == expected_scales
        same = data.bytes() == expected
        assert same, _first_difference(values, data.bytes(), expected)
        assert source.bytes() == put(self.make_backend(), values).bytes()  # the input is unchanged
        if dtype in ("F16", "BF16") and not np.isfinite(data.values()).all():
            return
        found = self.decode(data, dtype, scale, values.shape)
        back = decoded(expected, dtype, expected_scales, values.shape)
        same = found.bytes() == back.tobytes()
        assert same, _first_difference(values, found.bytes(), back.tobytes())

    @every_format
    @every_input
    def test_every_byte_is_the_tables(self, dtype: str, values: Callable[[], Floats]) -> None:
        """Encoded and decoded bytes match the format's tables."""
        self.check(values(), dtype)

    @pytest.mark.parametrize("k", [-126, -125, -20, 0, 1, 60, 124, 125])
    def test_f4_rounds_every_tie_to_even(self, k: int) -> None:
        """Checks every F4 value, the midpoints between them, and the fp32 neighbours of both.

        Each input is encoded once in a block of its own, and once in a single array with all the
        others.
        """
        values = around([x * 2.0**k for x in [*ties("F4"), 5.9, 6.5, 7.0, 7.9]])
        near = values[np.abs(values).astype(np.float64) < 8.0 * 2.0**k]
        blocks = np.zeros((near.size, BLOCK), np.float32)
        blocks[:, 3] = near
        blocks[:, 20] = 4.0 * 2.0**k  # gives every block the scale 2**k
        self.check(blocks.reshape(-1), "F4")
        self.check(near, "F4")

    @pytest.mark.parametrize("k", [-126, -100, 0, 3, 119, 120])
    def test_e4m3_rounds_every_tie_to_even(self, k: int) -> None:
        """Checks the E4M3 values up to 256, their midpoints, and the fp32 neighbours of both.

        Larger values never occur, because the scale brings every magnitude down to 256 or less.
        """
        values = around([x * 2.0**k for x in ties("F8_E4M3") if x * 2.0**k <= LARGEST])
        near = values[np.abs(values).astype(np.float64) < 256.0 * 2.0**k]
        self.check(np.append(near, np.float32(128.0 * 2.0**k)), "F8_E4M3")

    @pytest.mark.parametrize("dtype", ["F16", "BF16"])
    def test_half_formats_round_every_tie_to_even(self, dtype: str) -> None:
        """Checks every value of the format, their midpoints, and the fp32 neighbours of both."""
        values = around([tie for tie in ties(dtype) if tie <= LARGEST])
        self.check(values[np.isfinite(values)], dtype)

    @pytest.mark.parametrize("scale", [0, 1, 2, 127, 200, 252])
    def test_f4_decodes_every_byte(self, scale: int) -> None:
        """Every F4 byte decodes exactly, including those that give subnormals or minus zero."""
        data = bytes(range(256))
        scales = bytes([scale] * 16)
        placed = put_bytes(self.make_backend(), data, "F4", (512,))
        factors = put_bytes(self.make_backend(), scales, "F8_E8M0", (16,))
        found = self.decode(placed, "F4", factors, (512,))
        assert found.bytes() == decoded(data, "F4", scales, (512,)).tobytes()

    @pytest.mark.parametrize("k", [-126, -20, 0, 119])
    def test_e4m3_decodes_every_byte(self, k: int) -> None:
        """Every E4M3 byte decodes exactly, including minus zero and the two codes for NaN."""
        data = bytes(range(256))
        scale = put(self.make_backend(), np.array(2.0**k, np.float32))
        placed = put_bytes(self.make_backend(), data, "F8_E4M3", (256,))
        found = self.decode(placed, "F8_E4M3", scale, (256,)).values()
        numbers = np.delete(np.arange(256), [127, 255])
        expected = decoded(bytes(numbers.tolist()), "F8_E4M3", scale.bytes(), (254,))
        assert found[numbers].tobytes() == expected.tobytes()
        assert np.isnan(found[[127, 255]]).all()

    def test_f4_scale_that_is_no_number(self) -> None:
        """A scale byte of 255 decodes its block to NaN, so that a corrupt payload is detected."""
        data = put_bytes(self.make_backend(), bytes(32), "F4", (64,))
        scale = put_bytes(self.make_backend(), b"\x7f\xff", "F8_E8M0", (2,))
        found = self.decode(data, "F4", scale, (64,)).values()
        assert np.isnan(found[32:]).all()
        assert (found[:32] == 0.0).all()

    @every_format
    def test_what_was_encoded_once_stays(self, dtype: str) -> None:
        """Encoding and decoding a second time changes no value. The input may be read-only."""
        for seed, shape in enumerate([(), (31,), (5, 13), (40_001,)]):
            data, scale = self.encode(put(self.make_backend(), draw(shape, seed)), dtype)
            found = self.decode(data, dtype, scale, shape)
            read_only = put_bytes(self.make_backend(), found.bytes(), "F32", shape)
            data, scale = self.encode(read_only, dtype)
            again = self.decode(data, dtype, scale, shape)
            assert (again.values() == found.values()).all()

    @every_quantized
    def test_error_is_bounded(self, dtype: str) -> None:
        """The error is small relative to the largest value of the tensor (E4M3) or block (F4)."""
        x = draw((33_000,), seed=21)
        data, scale = self.encode(put(self.make_backend(), x), dtype)
        found = self.decode(data, dtype, scale, x.shape).values()
        block = BLOCK if dtype == "F4" else x.size
        padded = np.pad(np.abs(x), (0, -x.size % block)).reshape(-1, block)
        most = padded.max(axis=1).repeat(block)[: x.size]
        bound = most * np.float32(0.25 if dtype == "F4" else 2.0**-4)
        assert (np.abs(found - x) <= bound).all()

    @every_quantized
    @pytest.mark.parametrize("shape", [(), (0,), (33,), (13, 5), (70_001,)], ids=str)
    @pytest.mark.parametrize("left", DTYPES)
    @pytest.mark.parametrize("right", DTYPES)
    def test_fused_codecs_are_their_parts(
        self, dtype: str, shape: tuple[int, ...], left: str, right: str
    ) -> None:
        """Subtracting into a format, and adding from it, match separate calls for all dtypes."""
        backend = self.make_backend()
        x = put(backend, draw(shape, seed=31, dtype=left), left)
        y = put(backend, draw(shape, seed=32, dtype=right), right)
        difference = blank(backend, "F32", shape)
        ops.subtract(self.device, x.stored, y.stored, difference.stored)
        expected, scales = self.encode(difference, dtype)
        data, scale = self.encode(put(backend, np.ones(shape, np.float32)), dtype)
        assert scale is not None
        assert scales is not None
        found = ops.subtract(self.device, x.stored, y.stored, quantized(data, scale, x.spec.count))
        assert found is True
        assert data.bytes() == expected.bytes()
        assert scale.bytes() == scales.bytes()
        separate = blank(backend, right, shape)
        fused = blank(backend, right, shape)
        ops.add(
            self.device, x.stored, self.decode(data, dtype, scale, shape).stored, separate.stored
        )
        ops.add(self.device, x.stored, quantized(data, scale, x.spec.count), fused.stored)
        assert fused.bytes() == separate.bytes()

    @every_quantized
    @every_input
    def test_a_difference_from_zero_is_the_tables(
        self, dtype: str, values: Callable[[], Floats]
    ) -> None:
        """``subtract`` is exact for subnormals, zeros, the largest values and ties."""
        backend = self.make_backend()
        midpoints = np.stack(np.broadcast_arrays(around(ties("F4")), np.float32(6)), axis=1)
        for x in (values(), midpoints):
            zeros = put(backend, np.zeros_like(x))
            data, scale = self.encode(zeros, dtype)
            assert scale is not None
            ops.subtract(
                self.device, put(backend, x).stored, zeros.stored, quantized(data, scale, x.size)
            )
            same = (data.bytes(), scale.bytes()) == encoded(x, dtype)
            assert same

    @pytest.mark.parametrize("dtype", DTYPES)
    def test_any_update_is_added_to_any_value_as_by_its_parts(self, dtype: str) -> None:
        """``add`` of random bytes: subnormals, overflows, infinities and NaN among them."""
        backend = self.make_backend()
        rng = np.random.default_rng(35)
        shape = (4096 * BLOCK - 5,)
        base = put_bytes(backend, rng.bytes(shape[0] * BITS[dtype] // 8), dtype, shape)
        data = put_bytes(backend, rng.bytes(2048 * BLOCK), "F4", (4096 * BLOCK,))
        scale = put_bytes(backend, rng.bytes(4096), "F8_E8M0", (4096,))
        separate = blank(backend, dtype, shape)
        fused = blank(backend, dtype, shape)
        ops.add(
            self.device, base.stored, self.decode(data, "F4", scale, shape).stored, separate.stored
        )
        ops.add(self.device, base.stored, quantized(data, scale, shape[0]), fused.stored)
        # No standard says which NaN a sum gives.
        found, expected = (
            np.where(np.isnan(x), np.nan, x) for x in (fused.values(), separate.values())
        )
        same = found.tobytes() == expected.tobytes()
        assert same

    @every_format
    @pytest.mark.parametrize("count", [1, 1025, 70_001])
    @pytest.mark.parametrize("factors", [(0.3,), (0.3, -1.7, 1e-9), (1.0, 0.0, 1e-60)], ids=str)
    def test_sums_of_decoded_terms_are_their_parts(
        self, dtype: str, count: int, factors: tuple[float, ...]
    ) -> None:
        """``Chunk.weighted_sums`` gives the bytes of decoding and then summing, in both sums."""
        shape = (count,)
        both = (factors, [7 * factor for factor in reversed(factors)])
        terms = []
        values = []
        for index in range(len(factors)):
            drawn = np.clip(_all_exponents(count, seed=index), -1e4, 1e4)
            data, scale = self.encode(self.put(drawn), dtype)
            terms.append(quantized(data, scale, count))
            values.append(self.decode(data, dtype, scale, shape).values())
        found = [self.blank(shape) for _ in both]

        def write(chunk):
            for out, total in zip(found, chunk.weighted_sums(terms, both), strict=True):
                chunk.write(out.stored, total)

        each_chunk(self.device, write, count)
        same = [out.bytes() for out in found] == [x.tobytes() for x in weighted_sums(values, both)]
        assert same

    @every_quantized
    @pytest.mark.parametrize("count", [1, 50_000])
    @pytest.mark.parametrize(
        ("x", "y"), [(np.nan, 0.0), (0.0, np.inf), (np.inf, np.inf), (LARGEST, -LARGEST)]
    )
    def test_difference_that_is_not_finite_is_found(
        self, dtype: str, count: int, x: float, y: float
    ) -> None:
        """``subtract`` returns False if the difference is not finite at any position.

        That includes a difference of two finite values that overflows.
        """
        backend = self.make_backend()
        data, scale = self.encode(put(backend, np.zeros(count, np.float32)), dtype)
        assert scale is not None
        for index in {0, count // 2, count - 1}:
            left = draw((count,), seed=33).copy()
            right = draw((count,), seed=34).copy()
            left[index] = x
            right[index] = y
            out = quantized(data, scale, count)
            found = ops.subtract(
                self.device, put(backend, left).stored, put(backend, right).stored, out
            )
            assert found is False

    @every_quantized
    @pytest.mark.parametrize("size", [1.0, 1e-42, 1e37])
    def test_decoded_squares_are_those_of_the_values(self, dtype: str, size: float) -> None:
        """The ``sum_of_squares`` of quantized data matches that of the decoded values."""
        backend = self.make_backend()
        shape = (1001,)
        data, scale = self.encode(
            put(backend, draw(shape, seed=33, dtype="F32", scale=size)), dtype
        )
        assert scale is not None
        out = self.decode(data, dtype, scale, shape).stored
        expected = ops.sum_of_squares(self.device, out)
        found = ops.sum_of_squares(self.device, quantized(data, scale, shape[0]))
        assert found == pytest.approx(expected, rel=1e-12, abs=0.0)

    @pytest.mark.parametrize(
        ("code", "scale", "is_finite"), [(0, 255, False), (7, 253, False), (1, 254, True)]
    )
    def test_decoded_squares_show_what_is_not_finite(
        self, code: int, scale: int, is_finite: bool
    ) -> None:
        """``sum_of_squares`` is finite only if every F4 element is finite in fp32."""
        backend = self.make_backend()
        data = put_bytes(backend, bytes([code] * 32), "F4", (64,))
        scales = put_bytes(backend, bytes([127, scale]), "F8_E8M0", (2,))
        found = ops.sum_of_squares(self.device, quantized(data, scales, 64))
        assert np.isfinite(found) == is_finite


def _first_difference(values: Floats, found: bytes, expected: bytes) -> str:
    if len(found) != len(expected):
        return f"{len(found)} bytes instead of {len(expected)}"
    index = next(index for index, byte in enumerate(found) if byte != expected[index])
    element = index * values.size // max(len(expected), 1)
    near = values.reshape(-1)[max(element - 1, 0) : element + 2].tolist()
    return f"byte {index} is {found[index]:#x}, not {expected[index]:#x}, for values near {near}"
