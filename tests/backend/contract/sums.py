"""The backend contract's tests of sums over a tensor, which compare results with float64."""

import math

import numpy as np
import pytest
from tests.backend.contract.arithmetic import (
    OverArrays,
    every_dtype,
    every_shape,
    wide,
)
from tests.backend.contract.values import LARGEST, Floats, draw, put_bytes, raw

from gradientmail.arithmetic import operations as ops


def _exact_dot(x: Floats, y: Floats) -> float:
    products = wide(x) * wide(y)
    return float(products.sum())


class BackendSums(OverArrays):
    """Tests of sums of squares and of dot products."""

    @every_shape
    @every_dtype
    def test_sums_are_float64(self, shape: tuple[int, ...], dtype: str) -> None:
        """For tensors of ordinary size, sums are accurate to twelve digits."""
        x = draw(shape, seed=5, dtype=dtype)
        y = draw(shape, seed=6, dtype=dtype)
        squares = ops.sum_of_squares(self.device, self.put(x, dtype).stored)
        assert type(squares) is float
        assert squares == pytest.approx(_exact_dot(x, x), rel=1e-12)
        dot = ops.dot(self.device, self.put(x, dtype).stored, self.put(y, dtype).stored)
        assert type(dot) is float
        length = math.sqrt(_exact_dot(x, x) * _exact_dot(y, y))
        assert dot == pytest.approx(_exact_dot(x, y), abs=1e-12 * length)

    @every_dtype
    @pytest.mark.parametrize("count", [2**20, 2**20 + 5])
    def test_sums_of_large_tensors_are_nearly_float64(self, count: int, dtype: str) -> None:
        """Large tensors may use fp32 partial sums, so the tolerance is wider.

        It is widest for 16-bit inputs, whose rounding errors in fp32 can be biased.
        """
        x = draw((count,), seed=1, dtype=dtype)
        y = draw((count,), seed=2, dtype=dtype)
        bound = 1e-9 if dtype == "F32" else 1e-7
        length = float(count)
        squares = ops.sum_of_squares(self.device, self.put(x, dtype).stored)
        assert squares == pytest.approx(_exact_dot(x, x), rel=bound)
        dot = ops.dot(self.device, self.put(x, dtype).stored, self.put(y, dtype).stored)
        assert dot == pytest.approx(_exact_dot(x, y), abs=bound * length)

    @pytest.mark.parametrize("count", [5, 40_000, 2**20 + 5])
    @pytest.mark.parametrize("scale", [LARGEST, 1e25, 1e19, 1e-19, 1e-25, 1e-38, 1e-45])
    def test_sums_neither_overflow_nor_underflow(self, count: int, scale: float) -> None:
        """Sums stay accurate even if the square of each value overflows or underflows in fp32."""
        x = np.full(count, scale, np.float32)
        x[::2] *= np.float32(0.5)
        expected = _exact_dot(x, x)
        assert expected > 0.0
        placed = self.put(x)
        squares = ops.sum_of_squares(self.device, placed.stored)
        assert squares == pytest.approx(expected, rel=1e-7, abs=0.0)
        dot = ops.dot(self.device, placed.stored, self.put(-x).stored)
        assert dot == pytest.approx(-expected, rel=2e-6, abs=0.0)

    @pytest.mark.parametrize("count", [3000, 2**20 + 5])
    def test_one_large_value_among_small_ones_is_not_lost(self, count: int) -> None:
        """``sum_of_squares`` and ``dot`` stay accurate with one huge value among tiny ones."""
        x = np.full(count, 1e-30, np.float32)
        x[1234] = 1e30
        placed = self.put(x)
        assert ops.sum_of_squares(self.device, placed.stored) == pytest.approx(
            float(wide(x)[1234]) ** 2
        )
        y = np.full(count, 1e-30, np.float32)
        expected = _exact_dot(x, y)
        dot = ops.dot(self.device, placed.stored, self.put(y).stored)
        assert dot == pytest.approx(expected, rel=1e-7, abs=0.0)

    def test_products_outside_fp32_of_both_signs(self) -> None:
        """The dot product is accurate even if, in fp32, some products are inf and the rest -inf."""
        positive_count = 700_000
        negative_count = 400_000
        x = np.full(positive_count + negative_count, 1e20, np.float32)
        y = x.copy()
        y[positive_count:] *= np.float32(-1.0)
        expected = float(wide(x[:1])[0]) ** 2 * (positive_count - negative_count)
        dot = ops.dot(self.device, self.put(x).stored, self.put(y).stored)
        assert dot == pytest.approx(expected, rel=1e-9, abs=0.0)

    @every_dtype
    @pytest.mark.parametrize("count", [1, 50_000, 2**20 + 5])
    @pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
    def test_squares_show_what_is_not_finite(self, dtype: str, count: int, bad: float) -> None:
        """A non-finite element at any position makes the sum of squares non-finite.

        The same holds for ``dot``. None of the calls may warn.
        """
        backend = self.make_backend()
        left = self.put(draw((count,), seed=1, dtype=dtype), dtype)
        element = raw(np.array([bad], np.float32), dtype)
        for index in {0, count // 2, count - 1}:
            spoilt = bytearray(left.memory)
            offset = index * len(element)
            spoilt[offset : offset + len(element)] = element
            right = put_bytes(backend, spoilt, dtype, (count,))
            assert not math.isfinite(ops.sum_of_squares(self.device, right.stored))
            assert not math.isfinite(ops.dot(self.device, left.stored, right.stored))
