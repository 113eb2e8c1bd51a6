"""A dict of NumPy arrays as a model.

Every floating-point array is trained. Integer and boolean arrays are the model's state, except for
integer scalars, which count the node's own steps. Arrays are looked up on every use, so both
``model["w"] = model["w"] - g`` and ``model["w"] -= g`` work. Commits are written in place.
"""

from collections.abc import (
    Callable,
    Collection,
    Container,
    Iterator,
    Mapping,
    MutableMapping,
    Sequence,
)
from typing import Any, Literal

import numpy as np

from gradientmail.arithmetic.formulas import carried, mixed
from gradientmail.arithmetic.library import quiet
from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.backend.base import Array, Parameters, trainable_changed
from gradientmail.backend.fingerprints import fingerprints, sampled
from gradientmail.backend.state import Checksum, State, checksum_of
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import locate

_DTYPES = {"float32": "F32", "float16": "F16", "bfloat16": "BF16"}
"""Maps NumPy's dtype names to formats. Going by name works for any byte order, and does not need
``ml_dtypes`` to be imported."""
CHUNK = 2**15
"""The training thread works in pieces of this many elements, which fit into the cache."""


class NumpyParameters(Parameters):
    """Reads and writes the floating-point arrays of a model that is a dict of NumPy arrays."""

    takes_slices = True

    def __init__(self, model: object) -> None:
        """Check the arrays. Raises ``TypeError`` or ``ValueError`` if one cannot be exchanged."""
        if not isinstance(model, Mapping):
            raise TypeError(
                f"a model is a dict of NumPy arrays, not a {type(model).__module__}."
                f"{type(model).__qualname__}"
            )
        arrays = {name: _checked(model, name) for name in model}
        floats = {name: array for name, array in arrays.items() if array.dtype.kind not in "iub"}
        if not floats:
            raise ValueError(
                "the model has no floating-point array to train; pass at least one of float32, "
                "float16 or bfloat16"
            )
        _check_memory(floats)
        self._model: Mapping[str, Any] = model
        self._specs = {name: _spec(name, floats[name]) for name in sorted(floats)}
        self.schema = tuple(self._specs.values())
        self._is_training = True

    def check(self) -> None:
        """Raise ``ValueError`` if the model has a new floating-point array."""
        for name in self._model.keys() - self._specs.keys() if self._is_training else ():
            if np.asarray(self._model[name]).dtype.name in _DTYPES:
                raise trainable_changed(f"the array {name!r} was added")

    def end_training(self) -> None:
        """From now on, the model may get new arrays."""
        self._is_training = False

    def checksums(self, names: Container[str] | None = None) -> Mapping[str, Checksum]:
        """The checksums of the state."""
        chosen = (name for name in self._model if names is None or name in names)
        arrays = {name: np.asarray(self._model[name]) for name in chosen}
        return {
            name: checksum_of(array)
            for name, array in arrays.items()
            if array.dtype.kind == "b" or (array.dtype.kind in "iu" and array.ndim)
        }

    def read_state(self, names: Collection[str]) -> State:
        """Copy the named arrays."""
        return {name: np.array(self._model[name]) for name in names}

    def write_state(self, state: State) -> None:
        """Write the arrays of the state; in place, unless one has another shape now."""
        model: Any = self._model
        for name in model.keys() & state.keys():
            old = model[name]
            if isinstance(old, np.ndarray) and old.shape == state[name].shape:
                old[...] = state[name]
            else:
                model[name] = np.array(state[name])

    def release_model(self) -> None:
        """Drop the model."""
        self._model = dict[str, Any]()

    def fingerprints(self) -> Mapping[str, str]:
        """Fingerprints of the integer and boolean arrays, except 0-d ones, which are counters."""
        entries: dict[str, str] = {}
        for name, array in self._model.items():
            if name not in self._specs and array.ndim:
                values = np.asarray(array).flat[sampled(array.size)].astype(np.int64).tolist()
                entries |= fingerprints(name, array.shape, values)
        return entries

    def capture(self, arrays: Mapping[str, Array]) -> Callable[[], None]:
        """Copy the model's arrays into ``arrays``. The copy is complete when this returns."""
        for name, host in arrays.items():
            np.copyto(host, self._array(name))
        return lambda: None

    def stage(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return ``arrays`` unchanged: the model is in host memory too."""
        return arrays

    @quiet
    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        """Write ``mixing·θ + (1−mixing)·Θ`` in place."""
        pairs = [(_writable(name, self._array(name)), source) for name, source in staged.items()]
        for array, source in pairs:
            if mixing:
                for theta, commit in _pieces(["readwrite", "readonly"], array, source):
                    theta[...] = mixed(commit, theta, mixing)
            else:
                np.copyto(array, source)

    @quiet
    def carry_over(
        self, staged: Mapping[str, Array], origin: Mapping[str, Array], share: float
    ) -> bool:
        """``Θ + share·(θ − origin)`` in place, computed in fp32."""
        for name, source in staged.items():
            array = _writable(name, self._array(name))
            pieces = _pieces(["readwrite", "readonly", "readonly"], array, source, origin[name])
            for theta, commit, start in pieces:
                theta[...] = carried(commit, theta, start, share)
        return True

    @quiet
    def not_finite(self) -> list[str]:
        """Names of arrays with a NaN or an infinity."""
        return [name for name in self._specs if not _is_finite(self._array(name))]

    def _array(self, name: str) -> Values:
        """The model's current array, or the view of a slice of it."""
        tensor, rows = locate(name, self._specs)
        array = self._whole(tensor)
        return array if rows is None else array[rows]

    def _whole(self, name: str) -> Values:
        """The model's current array. Raises ``ValueError`` if it is gone or has changed.

        Only its dtype and shape must stay the same; the array object may be a new one.
        """
        value = self._model.get(name)
        spec = self._specs[name]
        if isinstance(value, np.generic) and isinstance(self._model, MutableMapping):
            # Arithmetic turns a 0-d array into a scalar, which cannot be written in place.
            value = np.array(value)
            self._model[name] = value
        if isinstance(value, np.ndarray):
            if (_DTYPES.get(value.dtype.name), value.shape) == (spec.dtype, spec.shape):
                return np.asarray(value)
            now = f"{value.dtype.name} {list(value.shape)}"
        else:
            now = "gone" if value is None else f"a {type(value).__qualname__}"
        raise ValueError(
            f"the array {name!r} was {spec} when the session began and is {now}; keep its dtype "
            "and shape (arithmetic with float64 arrays gives float64 ones: convert what you assign)"
        )


def _checked(model: Mapping[Any, Any], name: object) -> Values:
    """The array ``model[name]``. Raises ``TypeError`` if commits could not reach it."""
    value = model[name]
    if not isinstance(name, str):
        raise TypeError(f"the model has the key {name!r}, but names of arrays are strings")
    if not isinstance(value, np.ndarray) or isinstance(value, np.ma.MaskedArray):
        raise TypeError(
            f"{name!r} is a {type(value).__qualname__}, but a model is one flat dict of NumPy "
            "arrays. Convert it with np.array, or keep it outside of the dict"
        )
    if model[name] is not value:  # as with the result of ``np.load``
        raise TypeError(
            f"the model returns a new array for {name!r} on every access, so writes to it are "
            "lost; pass a dict: dict(model)"
        )
    return np.asarray(value)


def _spec(name: str, array: Values) -> TensorSpec:
    if array.dtype.name not in _DTYPES:
        raise ValueError(
            f"the array {name!r} is {array.dtype.name}; trained arrays can be float32, float16 or "
            f"bfloat16. Convert it (model[{name!r}].astype('float32')), or keep it outside of the "
            "dict"
        )
    return TensorSpec(name, _DTYPES[array.dtype.name], _writable(name, array).shape)


def _writable(name: str, array: Values) -> Values:
    if not array.flags.writeable:
        raise ValueError(
            f"the array {name!r} is read-only, and parameters are written in place; copy it: "
            f"model[{name!r}] = model[{name!r}].copy()"
        )
    return array


def _check_memory(arrays: Mapping[str, Values]) -> None:
    """Raise ``ValueError`` if two arrays overlap in memory."""
    bounds = sorted((*_bounds(array), name) for name, array in arrays.items() if array.size)
    reaching: list[tuple[int, str]] = []
    for start, stop, name in bounds:
        reaching = [(end, other) for end, other in reaching if end > start]
        for _, other in reaching:
            if np.shares_memory(arrays[name], arrays[other]):
                first, second = sorted((name, other))
                raise ValueError(
                    f"the arrays {first!r} and {second!r} share memory, so that each commit would "
                    f"write one over the other; leave one out of the dict, or copy it: "
                    f"model[{second!r}] = model[{second!r}].copy()"
                )
        reaching.append((stop, name))


def _bounds(array: Values) -> tuple[int, int]:
    """The start and end addresses of an array's elements."""
    start = array.__array_interface__["data"][0]
    reach = [stride * (size - 1) for stride, size in zip(array.strides, array.shape, strict=True)]
    low = sum(offset for offset in reach if offset < 0)
    high = sum(offset for offset in reach if offset > 0)
    return start + low, start + high + array.itemsize


def _pieces(access: Sequence[Literal["readonly", "readwrite"]], *arrays: Values) -> Iterator[Any]:
    """Yield matching fp32 pieces of arrays with any memory layout.

    ``access`` has one mode per array. Changes to a ``readwrite`` piece are written back.
    """
    pieces: Any = np.nditer(
        arrays,
        flags=["external_loop", "buffered", "zerosize_ok"],
        op_flags=[[mode] for mode in access],
        op_dtypes=[np.float32] * len(arrays),
        casting="unsafe",
        buffersize=CHUNK,
    )
    with pieces:
        yield from pieces


def _is_finite(array: Values) -> bool:
    return all(np.isfinite(piece).all() for piece in _pieces(["readonly"], array))
