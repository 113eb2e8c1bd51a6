"""Shared code for JAX and Keras models, which load a commit by assigning whole arrays."""

import math
from abc import abstractmethod
from collections.abc import Collection, Container, Mapping

import numpy as np

from gradientmail.arithmetic.formulas import carried_statistic
from gradientmail.arithmetic.library import quiet
from gradientmail.arithmetic.numpy.arrays import DTYPES, Values
from gradientmail.backend.base import Array, Parameters
from gradientmail.backend.fingerprints import fingerprints, sampled
from gradientmail.backend.state import Checksum, State, checksum_of, dtype_name
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import locate

type Arrays = Mapping[str, Array]

_DTYPES = {"float32": "F32", "float16": "F16", "bfloat16": "BF16"}


class AssignedParameters(Parameters):
    """The base of ``Parameters`` for models whose arrays are replaced, not written in place.

    Each floating-point array of the model is trained, a buffer or frozen. A new run averages all
    buffers, which are the statistics of norm layers unless the user names others.
    """

    takes_slices = True

    def __init__(self, arrays: Arrays, trained: Collection[str], buffers: Collection[str]) -> None:
        """Raise ``ValueError`` if one of the model's ``arrays`` cannot be exchanged."""
        self._trained = {name: spec_of(name, arrays[name]) for name in trained}
        usable = (name for name in buffers if str(arrays[name].dtype) in _DTYPES)
        self._buffers = {name: spec_of(name, arrays[name]) for name in usable}
        self._frozen = arrays.keys() - {*trained, *buffers}
        self.buffers = frozenset(self._buffers)
        self.defaults = self.buffers
        self.select(())

    def select(self, names: Container[str]) -> None:
        """Average just the buffers in ``names``."""
        self.averaged = frozenset(name for name in self._buffers if name in names)
        specs = self._trained | {name: self._buffers[name] for name in self.averaged}
        self._specs = dict(sorted(specs.items()))
        self.schema = tuple(self._specs.values())

    @abstractmethod
    def _state(self) -> Arrays:
        """The model's current arrays of any dtype, except those that belong to the node."""

    @abstractmethod
    def _read(self, names: Collection[str]) -> Arrays:
        """The model's current arrays. Raises ``ValueError`` if the model has changed."""

    @abstractmethod
    def _write(self, staged: Arrays, origin: Arrays, share: float) -> None:
        """Assign ``Θ + share·(θ − origin)``, computed in fp32; or Θ, where there is no origin."""

    @abstractmethod
    def _to_numpy(self, array: Array) -> Values:
        """The values of one of the model's arrays."""

    def _located(self, names: Collection[str]) -> list[tuple[str, Array, slice | None]]:
        """List each name of a tensor or a slice with the model's whole array, and its rows."""
        places = {name: locate(name, self._specs) for name in names}
        arrays = self._read([tensor for tensor, _ in places.values()])
        return [(name, arrays[tensor], rows) for name, (tensor, rows) in places.items()]

    def check(self) -> None:
        """Raise ``ValueError`` if the model has changed."""
        self._read(self._specs)

    @quiet
    def fingerprints(self) -> Mapping[str, str]:
        """Fingerprints of the frozen arrays, except scalars."""
        entries: dict[str, str] = {}
        for name, array in self._read(self._frozen).items():
            values = self._to_numpy(array)
            if values.ndim:
                bits = values.flat[sampled(values.size)].astype(DTYPES["BF16"]).view(np.int16)
                entries |= fingerprints(name, values.shape, bits.tolist(), values.dtype)
        return entries

    def frozen_weights(self) -> int:
        """The number of elements in the frozen arrays."""
        return sum(math.prod(array.shape) for array in self._read(self._frozen).values())

    def checksums(self, names: Container[str] | None = None) -> Mapping[str, Checksum]:
        """The checksums of the state. The arrays pass through the host one at a time."""
        return {
            name: checksum_of(self._to_numpy(array))
            for name, array in self._state().items()
            if name not in self._specs and dtype_name(array.dtype)
            if names is None or name in names
        }

    def read_state(self, names: Collection[str]) -> State:
        """Copy the named arrays to the host."""
        arrays = self._state()
        return {name: np.array(self._to_numpy(arrays[name])) for name in names}

    def stage(self, arrays: Arrays) -> Arrays:
        """Copy ``arrays``, since JAX may keep using the host memory that it is given."""
        return {name: np.array(array) for name, array in arrays.items()}

    def apply(self, staged: Arrays, *, mixing: float = 0.0) -> None:
        """Assign ``Θ + mixing·(θ − Θ)``."""
        origin: Arrays = staged if mixing else {}
        self._write(staged, origin, mixing)

    @quiet
    def carry_over(self, staged: Arrays, origin: Arrays, share: float) -> bool:
        """Assign ``Θ + share·(θ − origin)``. Buffers stay between Θ and θ."""
        new = dict(staged)
        for name, array, _ in self._located(staged.keys() & self.averaged):
            theta = self._to_numpy(array)
            commit = self._staged_values(staged[name])
            start = self._staged_values(origin[name])
            new[name] = np.asarray(carried_statistic(np, commit, theta, start), commit.dtype)
        trained_origin = {name: origin[name] for name in staged if name not in self.averaged}
        self._write(new, trained_origin, share)
        return True

    def _staged_values(self, array: Array) -> Values:
        """An array from ``stage``, as NumPy's."""
        return array

    @quiet
    def not_finite(self) -> list[str]:
        """Names of the arrays with a NaN or an infinity."""
        arrays = self._read(self._specs)
        return [
            name for name, array in arrays.items() if not np.isfinite(self._to_numpy(array)).all()
        ]


def spec_of(name: str, array: Array) -> TensorSpec:
    """Describe an array. Raises ``ValueError`` if a run cannot hold its dtype."""
    dtype = _DTYPES.get(str(array.dtype))
    if dtype is None:
        raise ValueError(
            f"the parameter {name!r} is {array.dtype}; exchanged parameters must be float32, "
            "float16 or bfloat16. Convert it, or do not train it"
        )
    return TensorSpec(name, dtype, tuple(array.shape))
