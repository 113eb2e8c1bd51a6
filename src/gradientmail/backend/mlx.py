"""MLX models, and rounds that are computed in MLX.

MLX arrays are immutable: a model changes by getting new arrays. So a snapshot costs the training
thread only a second reference, and writing a commit replaces each array in the module tree.

Since version 0.31.2, MLX gives each thread its own streams. Only the thread that made a lazy array
can evaluate it, and reading an array while another thread computes it is a race. Also, every thread
that computes in MLX starts a worker thread that never ends. Therefore only the training thread and
the accelerators' one thread compute in MLX. Arrays that pass between threads are evaluated, or
plain copies from the host.
"""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any, override

import numpy as np

from gradientmail.arithmetic.accelerator import LEAST_ON_GPU, Accelerator
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.formulas import carried, carried_statistic, mixed
from gradientmail.arithmetic.library import ArrayLibrary
from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.arithmetic.numpy.host import HOST_DEVICE
from gradientmail.backend.base import Array, Parameters, trainable_changed
from gradientmail.backend.fingerprints import fingerprints, sampled
from gradientmail.backend.numpy.backend import NumpyBackend
from gradientmail.backend.state import Checksum, State, array_over, checksum_of, dtype_name
from gradientmail.errors import MissingExtra
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import locate

try:
    import mlx.core as mx
    from mlx import nn
except ImportError as error:
    raise MissingExtra("mlx", "mlx") from error

_DTYPES = {mx.float32: "F32", mx.float16: "F16", mx.bfloat16: "BF16"}

type Path = tuple[Any, ...]
"""The keys and indices that lead from a model to one of its arrays."""


class MlxDevice(Accelerator):
    """MLX's default device, on the calling thread's own stream."""

    def __init__(self) -> None:
        self._device = mx.default_device()
        self.is_gpu = self._device.type == mx.gpu
        self.name = "MLX's GPU" if self.is_gpu else "MLX's CPU"
        self.least_size = LEAST_ON_GPU if self.is_gpu else 0
        self.xp = ArrayLibrary(mx, {name: dtype for dtype, name in _DTYPES.items()})

    @override
    def scope(self) -> AbstractContextManager[object]:
        return mx.stream(self._device)

    @override
    def put(self, buffer: memoryview, dtype: str) -> Array:
        return mx.array(array_over(buffer, "uint8", (buffer.nbytes,))).view(self.xp.dtypes[dtype])

    @override
    def get(self, copies: Sequence[tuple[Array, memoryview]]) -> None:
        arrays = [mx.contiguous(array).view(mx.uint8) for array, _ in copies]
        mx.eval(arrays)
        for array, (_, buffer) in zip(arrays, copies, strict=True):
            HOST_DEVICE.get([(np.asarray(array), buffer)])

    @override
    def to_numpy(self, array: Array) -> Values:
        mx.eval(array)
        return np.array(array)


class MlxBackend(NumpyBackend):
    """Computes rounds in MLX. Its own models are MLX modules, and its host arrays are NumPy's."""

    name = "mlx"
    device: MlxDevice

    def __init__(self) -> None:
        self.device = MlxDevice()

    def default_device(self) -> Device:
        """Return MLX's GPU. On a CPU, NumPy is faster."""
        return self.device if self.device.is_gpu else HOST_DEVICE

    def bind(self, model: object) -> "MlxParameters":
        """The trainable float32, float16 and bfloat16 parameters of an ``mlx.nn.Module``.

        Names are MLX's dotted paths, such as ``layers.0.weight``. Raises ``TypeError`` if ``model``
        is not a module, and ``ValueError`` if a parameter cannot be exchanged.
        """
        if not isinstance(model, nn.Module):
            raise TypeError(f"a model is an mlx.nn.Module, not a {type(model).__qualname__}")
        if not hasattr(type(model), "__getitem__"):  # a transformation only forwards attributes
            raise TypeError(
                "the model is a function made by mx.compile, mx.vmap or the like. Pass the module "
                "itself, and compile the training step"
            )
        return MlxParameters(model)


class MlxParameters(Parameters):
    """Reads and writes an MLX module's trainable parameters, its statistics, and its state."""

    takes_slices = True

    def __init__(self, model: nn.Module) -> None:
        """Check the parameters. Raises ``ValueError`` if one cannot be exchanged."""
        self._model = model
        self._is_training = True
        self.buffers = frozenset(_statistics(model))
        self.defaults = self.buffers
        self._paths = {name: path for name, (path, _) in self._all_arrays().items()}
        trainable = list(self._unique_arrays(model.trainable_parameters()))
        self._trained = self._trained_now()
        _check_ties((path, array) for path, array in trainable if _name(path) in self._trained)
        if not self._trained:
            raise ValueError(
                "the model has no trainable parameter: it has no arrays, or all are frozen. "
                "To load a run for inference, call align before freezing the model"
            )
        self._paths |= {_name(path): path for path, _ in trainable}
        self.select(())

    def _trained_now(self) -> set[str]:
        """The trainable arrays, without the statistics that ``unfreeze`` adds to them."""
        trainable = self._unique_arrays(self._model.trainable_parameters())
        return {_name(path) for path, _ in trainable} - self.buffers

    def _all_arrays(self) -> dict[str, tuple[Path, Any]]:
        arrays = self._unique_arrays(self._model.parameters())
        return {_name(path): (path, array) for path, array in arrays}

    def select(self, names: Container[str]) -> None:
        """Average just the statistics in ``names``."""
        usable = self.buffers & self._paths.keys()
        self.averaged = frozenset(name for name in usable if name in names)
        chosen = sorted(self._trained | self.averaged)
        self._specs = {name: _spec(name, self._at(self._paths[name])) for name in chosen}
        self.schema = tuple(self._specs.values())

    def check(self) -> None:
        """Raise ``ValueError`` if other parameters are trainable now."""
        for name in sorted(self._trained_now() ^ self._trained) if self._is_training else ():
            how = "frozen or removed" if name in self._trained else "added or unfrozen"
            raise trainable_changed(f"the parameter {name!r} was {how}")

    def end_training(self) -> None:
        """From now on, parameters may be frozen, unfrozen or added."""
        self._is_training = False

    def checksums(self, names: Container[str] | None = None) -> Mapping[str, Checksum]:
        """The checksums of the frozen arrays, which NumPy reads where they are."""
        return {
            name: checksum_of(_on_host(array))
            for name, (_, array) in self._all_arrays().items()
            if name not in self._specs and (names is None or name in names)
        }

    def read_state(self, names: Collection[str]) -> State:
        """Copy the named arrays."""
        arrays = self._all_arrays()
        return {name: _on_host(arrays[name][1]).copy() for name in names}

    def write_state(self, state: State) -> None:
        """Replace the arrays of the state."""
        arrays = self._all_arrays()
        for name in arrays.keys() & state.keys():
            (*above, key), old = arrays[name]
            self._at(above)[key] = mx.array(state[name].astype(dtype_name(old.dtype)))

    def release_model(self) -> None:
        """Drop the model."""
        self._model = nn.Module()

    def _unique_arrays(self, tree: Any) -> Iterator[tuple[Path, Any]]:
        """The paths and arrays in ``tree``. A shared module appears only under its first path."""
        seen: set[tuple[int, Any]] = set()
        for path, array in _arrays(tree, ()):
            owner = self._at(path[:-1])
            place = id(owner), path[-1]
            if place not in seen:
                seen.add(place)
                yield path, array

    def fingerprints(self) -> Mapping[str, str]:
        """Fingerprints of the frozen arrays, except scalars and the statistics of batch norm."""
        entries: dict[str, str] = {}
        for path, array in self._unique_arrays(self._model.parameters()):
            name = _name(path)
            if not array.ndim or name in self._specs or name in self.buffers:
                continue
            entries[name] = ""
            if array.dtype != mx.complex64:
                with suppress(RuntimeError, ValueError):  # lazy, from another thread or a trace
                    entries |= fingerprints(name, array.shape, _sample(array), array.dtype)
        return entries

    def frozen_weights(self) -> int:
        """The number of elements in the arrays that are not exchanged."""
        arrays = self._unique_arrays(self._model.parameters())
        return sum(array.size for path, array in arrays if _name(path) not in self._specs)

    def capture(self, arrays: Mapping[str, Array]) -> Callable[[], None]:
        """Keep references to the current parameters; the returned function copies them.

        Lazy parameters are evaluated first. Later updates create new arrays, so the referenced ones
        stay unchanged. They take extra memory until they are copied.
        """
        # `contiguous` does not copy a row-contiguous array. But it returns a new object, which a
        # later `+=` on the parameter does not change.
        held = {name: mx.contiguous(self._values(name)) for name in arrays}
        _evaluate(list(held.values()))

        def copy() -> None:
            for name in tuple(held):
                host = arrays[name]
                if host.size:
                    flat = np.frombuffer(held[name], host.dtype, host.size)
                    np.copyto(host, flat.reshape(host.shape))
                del held[name]

        return copy

    def stage(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Copy ``arrays`` into MLX arrays. This computes nothing, so any thread may call it."""
        return {name: mx.array(array) for name, array in arrays.items()}

    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        """Replace each parameter θ with ``mixing·θ + (1−mixing)·Θ``."""
        new = dict(staged)
        for name, commit in staged.items():
            theta = self._values(name)
            if mixing:
                new[name] = mixed(*_fp32(commit, theta), mixing=mixing).astype(theta.dtype)
        self._put(new)

    def carry_over(
        self, staged: Mapping[str, Array], origin: Mapping[str, Array], share: float
    ) -> bool:
        """Replace each θ with ``Θ + share·(θ − origin)``. Buffers stay between Θ and θ."""
        new: dict[str, Any] = {}
        for name, commit in staged.items():
            arrays = _fp32(commit, self._values(name), origin[name])
            is_buffer = name in self.averaged
            moved = carried_statistic(mx, *arrays) if is_buffer else carried(*arrays, share=share)
            new[name] = moved.astype(commit.dtype)
        self._put(new)
        return True

    def add_number(self, total: Any, value: Any) -> Any:
        """Add and evaluate asynchronously, so that the loss's graph is not kept."""
        if not isinstance(value, mx.array):
            return super().add_number(total, value)
        if value.size != 1:
            raise ValueError(f"it is an array of shape {value.shape}")
        number = value.reshape(()).astype(mx.float32)
        number = number if total is None else number + total
        mx.async_eval(number)
        return number

    def readable(self, total: Any) -> Any:
        """Convert to a Python number now, since other threads must not compute in MLX."""
        return float(total)

    def _values(self, name: str) -> Any:
        """The current values of a parameter or of a slice."""
        tensor, rows = locate(name, self._specs)
        array = self._leaf(tensor)
        return array if rows is None else array[rows]

    def _put(self, written: Mapping[str, Any]) -> None:
        new: dict[str, Any] = {}
        for name, values in written.items():
            tensor, rows = locate(name, self._specs)
            if rows is None:
                new[tensor] = values
            else:
                old = self._leaf(tensor)
                new[tensor] = mx.concatenate([old[: rows.start], values, old[rows.stop :]])
        mx.async_eval(list(new.values()))  # another thread may read the model afterwards
        for name, array in new.items():
            *above, key = self._paths[name]
            self._at(above)[key] = array

    def not_finite(self) -> list[str]:
        """Names of the parameters with a NaN or an infinity; evaluates all of them."""
        finite = {name: mx.isfinite(self._leaf(name)).all() for name in self._specs}
        _evaluate(list(finite.values()))
        return sorted(name for name, good in finite.items() if not good.item())

    def _at(self, path: Sequence[Any]) -> Any:
        found: Any = self._model
        for key in path:
            found = found[key]
        return found

    def _leaf(self, name: str) -> Any:
        """The parameter's current array.

        Raises ``ValueError`` if it is gone, or if its dtype or shape has changed.
        """
        spec = self._specs[name]
        try:
            array = self._at(self._paths[name])
        except (KeyError, IndexError, TypeError):  # a module or a list was replaced
            array = None
        if isinstance(array, mx.array):
            if (_DTYPES.get(array.dtype), array.shape) == (spec.dtype, spec.shape):
                return array
            now = f"{array.dtype} {list(array.shape)}"
        else:
            now = "gone"
        raise ValueError(
            f"the parameter {name!r} was {spec} when the session began and is {now}; change "
            "modules, dtypes and shapes before the session"
        )


def _arrays(tree: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    """Yield the path and the array of every array in nested dicts and lists."""
    if isinstance(tree, mx.array):
        yield path, tree
    elif isinstance(tree, (dict, list)):
        children = tree.items() if isinstance(tree, dict) else enumerate(tree)
        for key, value in children:
            yield from _arrays(value, (*path, key))


def _name(path: Path) -> str:
    return ".".join(map(str, path))


def _statistics(model: nn.Module) -> Iterator[str]:
    """The names of batch norm's running statistics."""
    for name, module in model.named_modules():
        if isinstance(module, nn.BatchNorm):
            kept = [key for key in ("running_mean", "running_var") if key in module]
            yield from (f"{name}.{key}" if name else key for key in kept)


def _on_host(array: Any) -> Values:
    """View an array in NumPy, which has no buffer format for bfloat16."""
    array = mx.contiguous(array)
    _evaluate([array])
    return array_over(array, dtype_name(array.dtype), array.shape)


def _sample(array: Any) -> list[int]:
    sample = array.reshape(-1)[mx.array(sampled(array.size), mx.int64)]
    if mx.issubdtype(sample.dtype, mx.floating):
        sample = sample.astype(mx.bfloat16).view(mx.int16)
    return sample.astype(mx.int64).tolist()


def _check_ties(trainable: Iterable[tuple[Path, Any]]) -> None:
    """Raise ``ValueError`` if two parameters have one name, or are one array."""
    taken: set[str] = set()
    first_names: dict[int, str] = {}
    for path, array in trainable:
        name = _name(path)
        if name in taken:
            raise ValueError(f"two parameters are both called {name!r}; rename one")
        taken.add(name)
        first = first_names.setdefault(id(array), name)
        if first != name:
            raise ValueError(
                f"the parameters {first!r} and {name!r} are one array, and MLX's first update "
                "would separate them. Use one module in both places, as embedding.as_linear(x) does"
            )


def _spec(name: str, array: Any) -> TensorSpec:
    dtype = _DTYPES.get(array.dtype)
    if dtype is None:
        raise ValueError(
            f"the parameter {name!r} is {array.dtype}; trainable parameters can be float32, "
            "float16 or bfloat16. Convert it, or leave it out: freeze its module, or let its name "
            "begin with an underscore"
        )
    return TensorSpec(name, dtype, tuple(array.shape))


def _fp32(*arrays: Array) -> list[Array]:
    return [array.astype(mx.float32) for array in arrays]


def _evaluate(arrays: list[Any]) -> None:
    try:
        mx.eval(arrays)
    except RuntimeError as error:
        error.add_note(
            "GradientMail reads the model on the thread that makes the session and calls step. "
            "Parameters made on another thread must be evaluated there: mx.eval(model.parameters())"
        )
        raise
