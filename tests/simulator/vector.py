"""A model of a few numbers, and a backend for it in plain Python.

Simulations of many nodes use this backend: their tensors are so small that a framework's overhead
would dominate. It also serves as an independent check, since it shares no arithmetic with other
backends. Sums and products are computed in float64 and rounded once, as the contract requires.
"""

import math
from array import array
from collections.abc import Callable, Container, Iterable, Mapping
from types import MappingProxyType
from typing import override

from tests.simulator.vector_formats import (
    Packed,
    decode_e2m1,
    decode_e4m3,
    encode_e2m1,
    encode_e4m3,
    pack,
)

from gradientmail.backend.base import Array, Backend, Combination, Parameters, fp32_factors
from gradientmail.utils.schema import Schema, TensorSpec

type Row = memoryview | Packed
"""A row of numbers: a ``memoryview`` for F32, otherwise ``Packed``."""


def put(row: Row, values: Iterable[float]) -> None:
    """Write all numbers of a row, rounded to its format."""
    if isinstance(row, Packed):
        row.put(values)
    else:
        row[:] = memoryview(array("f", values))


class Vector:
    """A model for simulations, whose parameters are named rows of numbers."""

    def __init__(
        self,
        values: Mapping[str, Iterable[float]],
        *,
        dtypes: Mapping[str, str] = MappingProxyType({}),
        buffers: Iterable[str] = (),
    ) -> None:
        """``values`` are rounded to F32, or to F16 or BF16 if ``dtypes`` says so.

        ``buffers`` names the rows that are not trained but hold statistics, like a running mean.
        """
        self.dtypes = {name: dtypes.get(name, "F32") for name in values}
        self.buffers = frozenset(buffers)
        self.values: dict[str, Row] = {
            name: _row(row, self.dtypes[name]) for name, row in values.items()
        }

    def shift(self, amount: float) -> None:
        """Add ``amount`` to every number, as a cheap stand-in for a training step."""
        for row in self.values.values():
            put(row, [value + amount for value in row])

    def numbers(self) -> dict[str, list[float]]:
        """A copy of all rows, by name, as lists."""
        return {name: list(map(float, row)) for name, row in self.values.items()}


def _row(values: Iterable[float], dtype: str) -> Row:
    if dtype == "F32":
        return memoryview(array("f", values))
    return Packed(memoryview(bytearray(pack(values, dtype))), dtype)


class VectorParameters(Parameters):
    """The parameters of one ``Vector``."""

    def __init__(self, model: Vector) -> None:
        self._model = model
        self.buffers = model.buffers
        self.select(())

    @override
    def select(self, names: Container[str]) -> None:
        model = self._model
        self.averaged = frozenset(name for name in model.buffers if name in names)
        local = model.buffers - self.averaged
        self._values = {name: row for name, row in model.values.items() if name not in local}
        self.schema: Schema = tuple(
            TensorSpec(name, model.dtypes[name], (len(row),))
            for name, row in sorted(self._values.items())
        )

    @override
    def capture(self, arrays: Mapping[str, Array]) -> Callable[[], None]:
        for name, out in arrays.items():
            if isinstance(out, Packed):
                out.put(self._values[name])
            else:
                out[:] = self._values[name]
        return _already_copied

    @override
    def stage(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        return arrays

    @override
    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        for name, committed in staged.items():
            row = self._values[name]
            if mixing:
                pairs = zip(row.tolist(), committed, strict=True)
                put(row, [mixing * x + (1 - mixing) * y for x, y in pairs])
            else:
                put(row, committed)

    @override
    def not_finite(self) -> list[str]:
        return [name for name, row in self._values.items() if not all(map(math.isfinite, row))]


class VectorBackend(Backend):
    """The backend of ``Vector`` models, which computes one number after the other."""

    name = "vector"

    @override
    def bind(self, model: object) -> Parameters:
        return VectorParameters(_checked(model))

    @override
    def array(self, buffer: memoryview, dtype: str, shape: tuple[int, ...]) -> Array:
        if dtype == "F32" and shape:
            return buffer.cast("f")
        if dtype in ("F32", "F16", "BF16"):
            return Packed(buffer, dtype)
        if dtype in ("F8_E4M3", "F8_E8M0", "F4"):
            return buffer
        raise ValueError(f"{dtype!r} is not a payload format")

    @override
    def part(self, array: Array, start: int, stop: int) -> Array:
        return array[start:stop]

    @override
    def subtract(self, left: Array, right: Array, out: Array) -> None:
        put(out, [x - y for x, y in zip(left, right, strict=True)])

    @override
    def add(self, left: Array, right: Array, out: Array) -> None:
        put(out, [x + y for x, y in zip(left, right, strict=True)])

    @override
    def sum_of_squares(self, x: Array) -> float:
        return math.sumprod(x, x)

    @override
    def clamp(self, x: Array, limit: float) -> None:
        numbers = [0.0 if math.isnan(value) else value for value in x]
        put(x, [min(max(value, -limit), limit) for value in numbers])

    @override
    def dot(self, x: Array, y: Array) -> float:
        return math.sumprod(x, y)

    @override
    def accumulate(self, out: Array, x: Array, *, keep: float, scale: float) -> None:
        added = _scaled(scale, x)
        if keep == 0:
            out[:] = memoryview(added)
            return
        kept = _scaled(keep, out)
        for index, (old, new) in enumerate(zip(kept, added, strict=True)):
            out[index] = old + new

    @override
    def combine(self, delta: Combination, out: Array) -> None:
        out[:] = memoryview(_sum(delta, len(out)))

    @override
    def nesterov(
        self,
        delta: Combination,
        momentum: Array | None,
        master: Array,
        *,
        beta: float,
        lr: float,
        new_momentum: Array,
        new_master: Array,
    ) -> bool:
        merged = _sum(delta, len(master))
        # Copy the inputs first: both outputs may share memory with them.
        old_momentum = [0.0] * len(master) if momentum is None else momentum.tolist()
        old_master = master.tolist()
        for index, change in enumerate(merged):
            velocity = beta * old_momentum[index] + change
            new_momentum[index] = velocity
            new_master[index] = old_master[index] - lr * (change + beta * velocity)
        return all(map(math.isfinite, new_master))

    @override
    def encode(self, x: Array, dtype: str, data: Array, scale: Array | None) -> None:
        if scale is None:
            put(data, x)
        elif dtype == "F8_E4M3":
            data[:], factor = encode_e4m3(x.tolist())
            put(scale, [factor])
        else:
            data[:], scale[:] = encode_e2m1(x.tolist())

    @override
    def decode(self, data: Array, dtype: str, scale: Array | None, out: Array) -> None:
        if scale is None:
            put(out, data)
        elif dtype == "F8_E4M3":
            put(out, decode_e4m3(data, float(scale)))
        else:
            put(out, decode_e2m1(data, scale, len(out)))


def _checked(model: object) -> Vector:
    if not isinstance(model, Vector):
        raise TypeError(f"a model of this backend is a Vector, not a {type(model).__name__}")
    return model


def _scaled(scale: float, x: Array) -> "array[float]":
    """``scale·x``. ``scale`` is split into F32 factors, and each product is rounded to F32."""
    products = array("f", x)
    for factor in array("f", fp32_factors(scale)):
        products = array("f", [factor * value for value in products])
    return products


def _sum(delta: Combination, count: int) -> "array[float]":
    if not delta:
        return array("f", bytes(4 * count))
    total, *terms = (_scaled(scale, row) for scale, row in delta)
    for term in terms:
        total = array("f", [x + y for x, y in zip(total, term, strict=True)])
    return total


def _already_copied() -> None:
    """There is nothing to wait for: ``capture`` finishes its copy before it returns."""
