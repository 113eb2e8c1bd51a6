"""The part of the backend contract about values at and beyond the ends of a dtype's range."""

import numpy as np
import pytest
from tests.backend.contract.arithmetic import OverArrays
from tests.backend.contract.values import Floats, draw, put

from gradientmail.arithmetic import operations as ops
from gradientmail.core.algorithm.precision import LARGEST

NOT_FINITE = (np.nan, np.inf, -np.inf)
every_dtype = pytest.mark.parametrize("dtype", LARGEST)
every_count = pytest.mark.parametrize("count", [1, 40_000, 2**20 + 5])


class BackendRange(OverArrays):
    """Tests of ``clamp``, and of the checks for results that are not finite."""

    def is_finite(self, x):
        return ops.convert(self.device, x, x)

    @every_dtype
    @every_count
    def test_one_value_that_is_not_finite_is_found_wherever_it_is(
        self, dtype: str, count: int
    ) -> None:
        """An operation finds a NaN or infinity at the start, in the middle or at the end.

        Two infinities of opposite sign must not hide each other.
        """
        backend = self.make_backend()
        values = np.array(draw((count,), seed=1, dtype=dtype))
        assert self.is_finite(put(backend, values, dtype).stored)
        for value in NOT_FINITE:
            for index in {0, count // 2, count - 1}:
                spoilt = values.copy()
                spoilt[index] = value
                if index == 0 and count > 1:
                    spoilt[-1] = -value
                assert not self.is_finite(put(backend, spoilt, dtype).stored)

    @every_dtype
    def test_sums_that_overflow_are_finite_values(self, dtype: str) -> None:
        """An array of the dtype's largest values is finite, although their sum may overflow."""
        backend = self.make_backend()
        values = np.full(40_000, LARGEST[dtype], np.float32)
        assert self.is_finite(put(backend, values, dtype).stored)
        assert self.is_finite(put(backend, np.zeros((0,), np.float32), dtype).stored)

    @every_count
    def test_the_outer_step_tells_whether_it_came_out_finite(self, count: int) -> None:
        """``nesterov`` returns False if any master value is not finite, and True for large ones."""
        assert self._outer_step_is_finite(np.full(count, LARGEST["F32"], np.float32))
        for index in {0, count // 2, count - 1}:
            for value in NOT_FINITE:
                master = np.array(draw((count,), seed=3))
                master[index] = value
                assert not self._outer_step_is_finite(master)

    def _outer_step_is_finite(self, master: Floats) -> bool:
        zero, new_momentum, new_master = (self.put(np.zeros_like(master)) for _ in range(3))
        return self.nesterov([(1.0, zero)], zero, self.put(master), new_momentum, new_master)

    @every_dtype
    @every_count
    def test_clamp_brings_everything_within_the_limit(self, dtype: str, count: int) -> None:
        """``clamp`` works in place, brings all values within the limit, and turns NaN into 0."""
        backend = self.make_backend()
        values = np.array(draw((count,), seed=2, dtype=dtype))
        limit = 0.5
        values[: len(NOT_FINITE)] = NOT_FINITE[:count]
        placed = put(backend, values, dtype)
        ops.clamp(self.device, placed.stored, limit)
        expected = np.clip(np.where(np.isnan(values), np.float32(0), values), -limit, limit)
        assert np.array_equal(placed.values(), expected)

    @every_dtype
    def test_the_largest_values_are_their_own_limit(self, dtype: str) -> None:
        """If the limit is the dtype's largest finite value, ``clamp`` changes only infinities."""
        backend = self.make_backend()
        limit = LARGEST[dtype]
        values = np.array([np.inf, -np.inf, limit, -limit, 1.5, -0.25], np.float32)
        placed = put(backend, values, dtype)
        ops.clamp(self.device, placed.stored, limit)
        assert placed.values().tolist() == [limit, -limit, limit, -limit, 1.5, -0.25]
