"""The backend contract's arithmetic tests, which compare results with float64."""

import itertools
import threading
from abc import ABC, abstractmethod

import numpy as np
import pytest

from gradientmail.backend.base import Backend
from gradientmail.testing.backend_values import (
    Doubles,
    Floats,
    Numbers,
    Placed,
    blank,
    draw,
    put,
    put_bytes,
    raw,
    rounded,
)

DTYPES = ("F32", "F16", "BF16")
# The last two are near the sizes at which a backend may cut a tensor into chunks.
SHAPES = [(), (0,), (1,), (3, 0, 2), (33,), (5, 7, 11), (31744,), (3, 10923)]
every_shape = pytest.mark.parametrize("shape", SHAPES, ids=str)
every_dtype = pytest.mark.parametrize("dtype", DTYPES)
every_term_count = pytest.mark.parametrize("terms", [0, 1, 2])
COEFFICIENTS = (0.3, -1.7)


def wide(values: Numbers) -> Doubles:
    """Convert ``values`` to float64, in which the tests compute what they expect."""
    return values.astype(np.float64)


def equal(found: Floats, expected: Numbers) -> bool:
    """Whether all values are equal; -0 equals 0. Asserting a bool avoids pytest's huge diff."""
    return found.shape == expected.shape and bool(np.array_equal(found, expected))


def assert_near(found: Floats, expected: Doubles, *, rtol: float, atol: float) -> None:
    """Assert that every element is within ``atol + rtol·|expected|`` of ``expected``."""
    assert found.shape == expected.shape
    excess = np.abs(wide(found) - expected) - (atol + rtol * np.abs(expected))
    assert (excess <= 0.0).all(), f"off by {excess.max()} more than allowed"


class OverArrays(ABC):
    """Base class of backend tests, with methods that make the backend's arrays."""

    @abstractmethod
    def make_backend(self) -> Backend:
        """The backend under test."""

    def put(self, values: Floats, dtype: str = "F32") -> Placed:
        """An array of the backend with these values."""
        return put(self.make_backend(), values, dtype)

    def blank(self, shape: tuple[int, ...], dtype: str = "F32") -> Placed:
        """An array of the backend to write to."""
        return blank(self.make_backend(), dtype, shape)


class BackendArithmetic(OverArrays):
    """Tests of sums, differences and linear combinations of tensors, and of the Nesterov step."""

    @every_shape
    @pytest.mark.parametrize("operation", ["subtract", "add"])
    def test_sum_and_difference_round_once(self, shape: tuple[int, ...], operation: str) -> None:
        """Inputs of any dtype are added or subtracted in fp32, then rounded to ``out``'s dtype."""
        sign = np.float32(1.0 if operation == "add" else -1.0)
        for dtypes in itertools.product(DTYPES, repeat=3):
            x_dtype, y_dtype, out_dtype = dtypes
            x = draw(shape, seed=1, dtype=x_dtype)
            y = draw(shape, seed=2, dtype=y_dtype)
            out = self.blank(shape, out_dtype)
            call = getattr(self.make_backend(), operation)
            call(self.put(x, x_dtype).array, self.put(y, y_dtype).array, out.array)
            assert equal(out.values(), rounded(wide(x + sign * y), out_dtype)), dtypes

    @every_dtype
    def test_difference_over_its_right_operand(self, dtype: str) -> None:
        """``subtract`` and ``subtract_squares`` may write over their right operand."""
        x = draw((40_000,), seed=3, dtype=dtype)
        y = draw((40_000,), seed=4, dtype=dtype)
        expected = rounded(wide(x - y), dtype)
        for operation in ("subtract", "subtract_squares"):
            right = self.put(y, dtype)
            call = getattr(self.make_backend(), operation)
            call(self.put(x, dtype).array, right.array, right.array)
            assert equal(right.values(), expected)

    @every_shape
    @every_dtype
    @pytest.mark.parametrize("keep", [0.0, 0.25, 1.0])
    @pytest.mark.parametrize("scale", [0.0, 1.0, -0.3])
    def test_accumulate(
        self, shape: tuple[int, ...], dtype: str, keep: float, scale: float
    ) -> None:
        """Coefficients, products and the sum are rounded to fp32. ``keep=0`` ignores ``out``."""
        x = draw(shape, seed=10, dtype=dtype)
        start = draw(shape, seed=11)
        out = self.blank(shape) if keep == 0.0 else self.put(start)
        self.make_backend().accumulate(out.array, self.put(x, dtype).array, keep=keep, scale=scale)
        kept = np.zeros_like(start) if keep == 0.0 else start * np.float32(keep)
        assert equal(out.values(), kept + x * np.float32(scale))

    @every_shape
    @pytest.mark.parametrize("scale", [0.0, 1.0, -0.3, 1e-60])
    def test_accumulate_where_it_lies(self, shape: tuple[int, ...], scale: float) -> None:
        """With ``keep=0``, ``accumulate`` gives the same result if ``out`` is ``x``."""
        x = self.put(draw(shape, seed=10))
        other = self.blank(shape)
        backend = self.make_backend()
        backend.accumulate(other.array, x.array, keep=0.0, scale=scale)
        backend.accumulate(x.array, x.array, keep=0.0, scale=scale)
        assert equal(x.values(), other.values())

    @pytest.mark.parametrize(
        ("value", "scale"),
        [(1e-30, 1e45), (1e-44, 1e60), (3e38, 1e-44), (1e30, 1e-60), (2.0, 1e38), (1e-40, 1e40)],
    )
    def test_coefficients_outside_fp32(self, value: float, scale: float) -> None:
        """A coefficient may lie outside the range of fp32, as long as the result lies inside it."""
        backend = self.make_backend()
        x = np.full(100, value, np.float32)
        expected = wide(x) * scale
        placed = self.put(x)
        overwritten = self.blank((100,))
        added_to_zero = self.put(np.zeros(100, np.float32))
        combined = self.blank((100,))
        backend.accumulate(overwritten.array, placed.array, keep=0.0, scale=scale)
        backend.accumulate(added_to_zero.array, placed.array, keep=1.0, scale=scale)
        backend.combine([(scale, placed.array)], combined.array)
        for out in (overwritten, added_to_zero, combined):
            assert_near(out.values(), expected, rtol=3e-7, atol=1e-45)
        momentum = self.blank((100,))
        master = self.blank((100,))
        backend.nesterov(
            [(scale, placed.array)],
            None,
            self.put(np.zeros(100, np.float32)).array,
            beta=0.5,
            lr=0.5,
            new_momentum=momentum.array,
            new_master=master.array,
        )
        assert_near(momentum.values(), expected, rtol=3e-7, atol=1e-45)
        assert_near(master.values(), -0.75 * expected, rtol=1e-6, atol=3e-45)

    @pytest.mark.parametrize("scale", [1e-30, 0.3, 1.0, 1e30])
    def test_exact_opposites_cancel(self, scale: float) -> None:
        """Adding a term to its exact opposite gives exactly zero, without a rounding error."""
        x = draw((5000,), seed=12) * np.float32(1e5)
        backend = self.make_backend()
        plus = self.put(x)
        minus = self.put(-x)
        out = self.blank(x.shape)
        both = self.blank(x.shape)
        momentum = self.blank(x.shape)
        backend.accumulate(out.array, plus.array, keep=0.0, scale=scale)
        backend.accumulate(out.array, minus.array, keep=1.0, scale=scale)
        terms = [(scale, plus.array), (scale, minus.array)]
        backend.combine(terms, both.array)
        backend.nesterov(
            terms,
            None,
            plus.array,
            beta=0.9,
            lr=0.7,
            new_momentum=momentum.array,
            new_master=minus.array,
        )
        for placed in (out, both, momentum):
            assert not placed.values().any()
        assert equal(minus.values(), x)

    @every_shape
    @every_dtype
    @every_term_count
    def test_combine(self, shape: tuple[int, ...], dtype: str, terms: int) -> None:
        """Coefficients, products and the sum are rounded to fp32. An empty sum is zero."""
        delta = []
        expected = np.zeros(shape, np.float32)
        for seed, coefficient in enumerate(COEFFICIENTS[:terms], start=12):
            values = draw(shape, seed, dtype)
            delta.append((coefficient, self.put(values, dtype).array))
            expected = expected + values * np.float32(coefficient)
        out = self.blank(shape)
        self.make_backend().combine(delta, out.array)
        assert equal(out.values(), expected)

    @every_shape
    @every_dtype
    @every_term_count
    @pytest.mark.parametrize("with_momentum", [False, True])
    def test_nesterov(
        self, shape: tuple[int, ...], dtype: str, terms: int, with_momentum: bool
    ) -> None:
        """``nesterov`` writes ``m' = β·m + Δ`` and ``master' = master − lr·(Δ + β·m')``."""
        delta, total = self._delta(shape, terms)
        master = draw(shape, seed=30, dtype=dtype)
        old_momentum = draw(shape, seed=31) if with_momentum else np.zeros(shape, np.float32)
        new_momentum = self.blank(shape)
        new_master = self.blank(shape)
        self.make_backend().nesterov(
            [(coefficient, term.array) for coefficient, term in delta],
            self.put(old_momentum).array if with_momentum else None,
            self.put(master, dtype).array,
            beta=0.9,
            lr=0.7,
            new_momentum=new_momentum.array,
            new_master=new_master.array,
        )
        momentum = 0.9 * wide(old_momentum) + total
        expected = wide(master) - 0.7 * (total + 0.9 * momentum)
        assert_near(new_momentum.values(), momentum, rtol=3e-7, atol=1e-6)
        assert_near(new_master.values(), expected, rtol=3e-7, atol=2e-6)

    @pytest.mark.parametrize("over", ["master", "first", "second", "twice"])
    def test_nesterov_over_what_it_uses_up(self, over: str) -> None:
        """The result is the same if the outputs overwrite the momentum, the master or a term.

        That also holds with more than two terms, and if a term occurs twice.
        """
        shape: tuple[int, ...] = (70_001,)
        found: list[tuple[bytes, bytes]] = []
        for in_place in (False, True):
            delta, _ = self._delta(shape, terms=2)
            (_, first), (_, second) = delta
            third = first if over == "twice" else self.put(draw(shape, seed=29))
            delta.append((0.6, third))
            old_momentum = self.put(draw(shape, seed=31))
            master = self.put(draw(shape, seed=30))
            inputs = {"master": master, "first": first, "second": second, "twice": first}
            new_momentum = old_momentum if in_place else self.blank(shape)
            new_master = inputs[over] if in_place else self.blank(shape)
            self.make_backend().nesterov(
                [(coefficient, term.array) for coefficient, term in delta],
                old_momentum.array,
                master.array,
                beta=0.9,
                lr=0.7,
                new_momentum=new_momentum.array,
                new_master=new_master.array,
            )
            found.append((new_momentum.bytes(), new_master.bytes()))
        same = found[0] == found[1]
        assert same

    def _delta(
        self, shape: tuple[int, ...], terms: int
    ) -> tuple[list[tuple[float, Placed]], Doubles]:
        """A combination of ``terms`` random arrays, and its value."""
        delta: list[tuple[float, Placed]] = []
        total = np.zeros(shape)
        for seed, coefficient in enumerate(COEFFICIENTS[:terms], start=20):
            values = draw(shape, seed)
            delta.append((coefficient, self.put(values)))
            total += coefficient * wide(values)
        return delta, total

    @every_dtype
    def test_part(self, dtype: str) -> None:
        """``part`` returns a flat view, whether the array is writable or read-only."""
        backend = self.make_backend()
        values = draw((5, 7), seed=50, dtype=dtype)
        placed = self.put(values, dtype)
        read_only = put_bytes(backend, raw(values, dtype), dtype, (5, 7))
        start = 4
        stop = 15
        backend.subtract(
            backend.part(placed.array, start, stop),
            backend.part(read_only.array, start, stop),
            backend.part(placed.array, start, stop),
        )
        expected = values.reshape(-1).copy()
        expected[start:stop] = 0
        assert equal(placed.values().reshape(-1), expected)
        assert backend.sum_of_squares(backend.part(placed.array, values.size, values.size)) == 0.0

    def test_read_only_inputs(self) -> None:
        """Inputs may lie in memory that cannot be written, and are not changed."""
        backend = self.make_backend()
        shape = (500,)
        data = [raw(draw(shape, seed), "F32") for seed in (40, 41)]
        x = put_bytes(backend, data[0], "F32", shape)
        y = put_bytes(backend, data[1], "F32", shape)
        out = self.blank(shape)
        other = self.blank(shape)
        backend.sum_of_squares(x.array)
        backend.dot(x.array, y.array)
        backend.add(x.array, y.array, out.array)
        backend.subtract(x.array, y.array, out.array)
        backend.accumulate(out.array, x.array, keep=0.5, scale=2.0)
        backend.combine([(0.5, x.array), (2.0, y.array)], out.array)
        backend.nesterov(
            [(0.5, x.array)],
            y.array,
            x.array,
            beta=0.9,
            lr=0.7,
            new_momentum=out.array,
            new_master=other.array,
        )
        assert [x.bytes(), y.bytes()] == data

    def test_equal_inputs_give_equal_bytes_wherever_they_lie(self) -> None:
        """Results depend neither on an array's alignment in memory nor on the calling thread."""
        results = [self._results(shift) for shift in range(5)]
        worker = threading.Thread(target=lambda: results.append(self._results(0)))
        worker.start()
        worker.join()
        assert len(results) == 6
        assert len(set(results)) == 1

    def _results(self, shift: int) -> tuple[float, float, bytes]:
        backend = self.make_backend()
        shape = (70_001,)

        def shifted(values: Floats) -> Placed:
            data = bytearray(shift * 4) + bytearray(raw(values, "F32"))
            memory = memoryview(data)[shift * 4 :]
            return Placed(backend.array(memory, "F32", shape), memory, self.put(values).spec)

        x = shifted(draw(shape, seed=50))
        y = shifted(draw(shape, seed=51))
        out = shifted(draw(shape, seed=50))
        backend.combine([(0.3, x.array), (0.7, y.array)], out.array)
        return backend.sum_of_squares(x.array), backend.dot(x.array, y.array), out.bytes()
