"""A model of a few numbers in plain Python, for simulations of many nodes.

Their tensors are so small that a framework's overhead would dominate each step.
"""

import math
from array import array
from collections.abc import Callable, Container, Iterable, Mapping
from types import MappingProxyType
from typing import override

from tests.simulator.vector_formats import Packed, pack

from gradientmail.backend.base import Array, Parameters
from gradientmail.backend.numpy import NumpyBackend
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
            out[:] = self._values[name].tolist()
        return _already_copied

    @override
    def stage(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        return arrays

    @override
    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        for name, committed in staged.items():
            row = self._values[name]
            if mixing:
                pairs = zip(row.tolist(), committed.tolist(), strict=True)
                put(row, [mixing * x + (1 - mixing) * y for x, y in pairs])
            else:
                put(row, committed.tolist())

    @override
    def not_finite(self) -> list[str]:
        return [name for name, row in self._values.items() if not all(map(math.isfinite, row))]


class VectorBackend(NumpyBackend):
    """The backend of ``Vector`` models."""

    name = "vector"

    @override
    def bind(self, model: object) -> Parameters:
        return VectorParameters(_checked(model))


def _checked(model: object) -> Vector:
    if not isinstance(model, Vector):
        raise TypeError(f"a model of this backend is a Vector, not a {type(model).__name__}")
    return model


def _already_copied() -> None:
    """There is nothing to wait for: ``capture`` finishes its copy before it returns."""
