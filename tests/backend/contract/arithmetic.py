"""The backend contract's arithmetic tests, which compare results with float64."""

import itertools
import threading
from abc import ABC, abstractmethod

import numpy as np
import pytest
from tests.backend.contract.values import (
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

from gradientmail.arithmetic import operations as ops
from gradientmail.arithmetic.device import Device
from gradientmail.backend.base import Backend
from gradientmail.core.algorithm.outer import FragmentState, OuterStep, Transition
from gradientmail.utils.schema import TensorSpec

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

    @property
    def device(self) -> Device:
        """Where that backend computes."""
        return self.make_backend().device

    def combine(self, terms, out: Placed) -> None:
        """Write ``Σ cᵢ·xᵢ`` of pairs of a factor and an array."""
        delta = [(factor, term.stored) for factor, term in terms]
        ops.fill(self.device, out.stored, lambda chunk: ops.combined(chunk, delta))

    def nesterov(self, terms, momentum, master, new_momentum, new_master, beta=0.9, lr=0.7) -> bool:
        """Take an outer step on a tensor that is its own master. Returns whether it fits."""
        outer = {"momentum.x": momentum.stored} if momentum else {}
        change = Transition(
            FragmentState({"x": master.stored}, outer),
            {"x": [(factor, term.stored) for factor, term in terms]},
            FragmentState({"x": new_master.stored}, {"momentum.x": new_momentum.stored}),
            {},
            final=False,
        )
        spec = TensorSpec("x", "F32", master.spec.shape)
        return OuterStep(lr, beta, None)(self.device, spec, change)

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
            call = getattr(ops, operation)
            call(self.device, self.put(x, x_dtype).stored, self.put(y, y_dtype).stored, out.stored)
            assert equal(out.values(), rounded(wide(x + sign * y), out_dtype)), dtypes

    @every_dtype
    def test_difference_over_its_right_operand(self, dtype: str) -> None:
        """``subtract`` may write over its right operand."""
        x = draw((40_000,), seed=3, dtype=dtype)
        y = draw((40_000,), seed=4, dtype=dtype)
        right = self.put(y, dtype)
        ops.subtract(self.device, self.put(x, dtype).stored, right.stored, right.stored)
        assert equal(right.values(), rounded(wide(x - y), dtype))

    @pytest.mark.parametrize(
        ("value", "scale"),
        [(1e-30, 1e45), (1e-44, 1e60), (3e38, 1e-44), (1e30, 1e-60), (2.0, 1e38), (1e-40, 1e40)],
    )
    def test_coefficients_outside_fp32(self, value: float, scale: float) -> None:
        """A coefficient may lie outside the range of fp32, as long as the result lies inside it."""
        x = np.full(100, value, np.float32)
        expected = wide(x) * scale
        terms = [(scale, self.put(x))]
        combined, momentum, master = (self.blank((100,)) for _ in range(3))
        self.combine(terms, combined)
        assert_near(combined.values(), expected, rtol=3e-7, atol=1e-45)
        self.nesterov(terms, None, self.put(np.zeros_like(x)), momentum, master, beta=0.5, lr=0.5)
        assert_near(momentum.values(), expected, rtol=3e-7, atol=1e-45)
        assert_near(master.values(), -0.75 * expected, rtol=1e-6, atol=3e-45)

    @pytest.mark.parametrize("scale", [1e-30, 0.3, 1.0, 1e30])
    def test_exact_opposites_cancel(self, scale: float) -> None:
        """Adding a term to its exact opposite gives exactly zero, without a rounding error."""
        x = draw((5000,), seed=12) * np.float32(1e5)
        plus = self.put(x)
        minus = self.put(-x)
        both = self.blank(x.shape)
        momentum = self.blank(x.shape)
        terms = [(scale, plus), (scale, minus)]
        self.combine(terms, both)
        self.nesterov(terms, None, plus, momentum, minus)
        for placed in (both, momentum):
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
            delta.append((coefficient, self.put(values, dtype)))
            expected = expected + values * np.float32(coefficient)
        out = self.blank(shape)
        self.combine(delta, out)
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
        given = self.put(old_momentum) if with_momentum else None
        self.nesterov(delta, given, self.put(master, dtype), new_momentum, new_master)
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
            self.nesterov(delta, old_momentum, master, new_momentum, new_master)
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

    def test_read_only_inputs(self) -> None:
        """Inputs may lie in memory that cannot be written, and are not changed."""
        backend = self.make_backend()
        shape = (500,)
        data = [raw(draw(shape, seed), "F32") for seed in (40, 41)]
        x = put_bytes(backend, data[0], "F32", shape)
        y = put_bytes(backend, data[1], "F32", shape)
        out = self.blank(shape)
        other = self.blank(shape)
        ops.dot(self.device, x.stored, y.stored)
        ops.add(self.device, x.stored, y.stored, out.stored)
        ops.subtract(self.device, x.stored, y.stored, out.stored)
        self.combine([(1.0, x), (2.0, y)], out)
        self.nesterov([(1.0, x)], y, x, out, other)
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
        self.combine([(0.3, x), (0.7, y)], out)
        squares = ops.sum_of_squares(self.device, x.stored)
        return squares, ops.dot(self.device, x.stored, y.stored), out.bytes()
