"""Keras 3 models, on JAX, TensorFlow and PyTorch.

Keras's own paths depend on the models that a process has built before. So weights are named by the
position and the class of their layer, as in ``layers.2.Dense.kernel``.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from gradientmail.errors import MissingExtra

try:
    import keras
    from keras import ops
except ModuleNotFoundError as error:
    raise MissingExtra("keras", "keras") from error

import numpy as np

from gradientmail.arithmetic.formulas import carried
from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.backend.assigned import Arrays, AssignedParameters
from gradientmail.backend.base import Array, trainable_changed
from gradientmail.backend.state import State

_ON_JAX = keras.backend.backend() == "jax"
# On PyTorch a model is a torch.nn.Module too, whose session's state must hold tensors.
_ON_TORCH = keras.backend.backend() == "torch"
if TYPE_CHECKING or not _ON_TORCH:
    from gradientmail.backend.numpy.backend import NumpyBackend as HostArrays
else:
    from gradientmail.backend.torch.backend import TorchBackend as HostArrays


class KerasBackend(HostArrays):
    """Binds Keras models. Its host arrays are NumPy's, or PyTorch's if Keras runs on that."""

    name = "keras"

    def bind(self, model: object) -> "KerasParameters":
        """The trainable weights of ``model``."""
        return KerasParameters(model)


class KerasParameters(AssignedParameters):
    """Reads and writes the weights of a Keras model or layer, except for seeds and metrics."""

    def __init__(self, model: object) -> None:
        """Raise ``TypeError`` or ``ValueError`` if the model cannot be exchanged."""
        if not isinstance(model, keras.Layer):
            raise TypeError(f"a model is a keras.Model, not a {type(model).__qualname__}")
        self._model: Any = model
        self.identity = frozenset(map(id, model.trainable_weights))
        self._is_training = True
        if not self.identity:
            raise ValueError(
                "the model has no trainable weight. Build it first: give it a keras.Input, or call "
                "it on a batch. To load a run for inference, call align before freezing the model"
            )
        self._follows_copies = False
        self._weights: dict[str, Any] = {}
        trained: list[str] = []
        buffers: list[str] = []
        for name, layer, weight in _named(model):
            if id(weight) in self.identity:
                trained.append(name)
            elif layer.trainable and weight.name.startswith("moving_"):
                buffers.append(name)
            self._weights[name] = weight
        super().__init__(self._floats(), trained, buffers)

    def _floats(self) -> Arrays:
        return {name: weight for name, weight in self._weights.items() if "float" in weight.dtype}

    def bind_as_before(self) -> bool:
        """On PyTorch, use the module's names, as the oldest runs do."""
        if _ON_TORCH:
            names = {id(tensor): name for name, tensor in self._model.named_parameters()}
            self._weights = {
                names.get(id(weight.value), name): weight for name, weight in self._weights.items()
            }
            trained = [
                name for name, weight in self._weights.items() if id(weight) in self.identity
            ]
            super().__init__(self._floats(), trained, ())
        return _ON_TORCH

    def end_training(self) -> None:
        """From now on, weights may be frozen, unfrozen or added."""
        self._is_training = False

    def release_model(self) -> None:
        """Drop the model."""
        self._model = None
        self._weights = {}

    def _read(self, names: Collection[str]) -> Arrays:
        _sync(self._model)
        if self._is_training and set(map(id, self._model.trainable_weights)) != self.identity:
            raise trainable_changed("weights were added, frozen or unfrozen")
        return {name: self._weights[name] for name in names}

    def _state(self) -> Arrays:
        return self._read(self._weights)

    def write_state(self, state: State) -> None:
        """Assign the weights of the state."""
        for name, weight in self._read(self._weights.keys() & state.keys()).items():
            weight.assign(np.array(state[name], weight.dtype))

    def _to_numpy(self, array: Array) -> Values:
        return _on_host(array.value)

    def check_step(self) -> bool:
        """Raise ``ValueError`` if ``fit`` has replicated the model since the session began."""
        refuse_replicas(self._model)
        return True

    def finish_steps(self) -> None:
        """Wait for the device, by reading the smallest weight."""
        name = min(self._specs, key=lambda name: math.prod(self._specs[name].shape))
        self._to_numpy(self._read([name])[name])

    def capture(self, arrays: Arrays) -> Callable[[], None]:
        """Copy the weights into ``arrays``. The copy is complete when this returns."""
        for name, weight, rows in self._located(arrays):
            values = _values(weight, rows)
            arrays[name][...] = values if _ON_TORCH else _on_host(values)
        return lambda: None

    def stage(self, arrays: Arrays) -> Arrays:
        """Copy ``arrays``, unless the assignment does."""
        return arrays if _ON_TORCH else super().stage(arrays)

    def _staged_values(self, array: Array) -> Values:
        return _on_host(array) if _ON_TORCH else array

    def _write(self, staged: Arrays, origin: Arrays, share: float) -> None:
        located = self._located(staged)
        averages = _averages(self._model) if self._follows_copies else {}
        for name, weight, rows in located:
            old = _values(weight, None)
            new = staged[name]
            if name in origin:
                new = carried(_fp32(new), _fp32(_values(weight, rows)), _fp32(origin[name]), share)
            new = ops.cast(ops.convert_to_tensor(new), weight.dtype)
            if rows is not None:
                corner = [rows.start] + [0] * (len(weight.shape) - 1)
                new = ops.slice_update(old, corner, new)
            if weight.constraint is not None and ops.any(ops.not_equal(new, old)):
                new = weight.constraint(new)  # the outer momentum may have left its bounds
            if (average := averages.get(id(weight))) is not None:
                lag = _values(average, None) - old
                average.assign(new + ops.where(ops.isfinite(lag), lag, ops.zeros_like(lag)))
            weight.assign(new)

    # The optimizer

    def add_optimizers(self, optimizers: Sequence[Any], *, follows_copies: bool) -> None:
        """Note whether the moving average of the model's own optimizer is to follow each load."""
        del optimizers
        self._follows_copies = follows_copies

    def reset_optimizers(self) -> bool:
        """Set the optimizer's spoiled variables to zero, and a spoiled average to its weight."""
        optimizer = _optimizer(self._model)
        averages = _averages(self._model)
        weights = (weight for weight in self._model.trainable_weights if id(weight) in averages)
        averaged = {id(averages[id(weight)]): weight for weight in weights}
        for variable in getattr(optimizer, "variables", ()):
            if not ops.all(ops.isfinite(variable)):
                fresh = averaged.get(id(variable), ops.zeros(variable.shape, variable.dtype))
                variable.assign(ops.copy(fresh))  # JAX refuses to donate a shared buffer
        return bool(getattr(optimizer, "built", False))


def advance_averages(model: Any, steps: float) -> None:
    """Update the moving averages of ``use_ema`` as if the weights stood still for ``steps``."""
    averages = _averages(model)
    if averages:
        _sync(model)
        kept = _optimizer(model).ema_momentum ** steps
        for weight in model.trainable_weights:
            if (average := averages.get(id(weight))) is not None:
                values = _values(weight, None)
                average.assign(values + kept * (_values(average, None) - values))


def _sync(model: Any) -> None:
    """On JAX, ``fit`` takes the values out of the weights, and would ignore an assignment."""
    if _ON_JAX and isinstance(model, keras.Model):
        (getattr(model, "state_sync", None) or model.jax_state_sync)()


def _optimizer(model: Any) -> Any:
    """The optimizer of ``compile``, without the wrapper that scales the loss; or None."""
    optimizer = getattr(model, "optimizer", None)
    return getattr(optimizer, "inner_optimizer", optimizer)


def _averages(model: Any) -> dict[int, Any]:
    """The moving average that ``use_ema`` keeps of each weight, by the weight's ``id``."""
    optimizer = _optimizer(model)
    if not getattr(optimizer, "use_ema", False):
        return {}
    averages = defaultdict[str, list[Any]](list)  # the paths of weights need not be unique
    for variable in optimizer.variables:
        averages[variable.name].append(variable)
    names = ((one, one.path.replace("/", "_") + "_average") for one in model.trainable_weights)
    return {id(weight): averages[name].pop(0) for weight, name in names if averages[name]}


def _values(weight: Any, rows: slice | None) -> Array:
    values = weight.value.detach() if _ON_TORCH else weight.value
    return values if rows is None else values[rows]


def _on_host(values: Array) -> Values:
    # An array of JAX keeps its host copy for as long as it lives, and a frozen one lives on.
    return ops.convert_to_numpy(ops.copy(values) if _ON_JAX else values)


def _fp32(array: Array) -> Array:
    return ops.cast(ops.convert_to_tensor(array), "float32")


def _named(model: Any) -> Iterator[tuple[str, Any, Any]]:
    """Each weight once, with its name and its layer. Only layers with weights are numbered."""
    seen: set[int] = set()
    number = 0
    for layer in _layers(model):
        prefix = "" if layer is model else f"layers.{number}.{type(layer).__name__}."
        counts = Counter[str]()
        for weight in layer.weights:
            if id(weight) not in seen:
                seen.add(id(weight))
                stem = re.sub(r"(_\d+)+$", "", weight.name)  # Keras numbers unnamed weights
                suffix = f"_{counts[stem]}" if counts[stem] else ""
                yield prefix + stem + suffix, layer, weight
                counts[stem] += 1
        if counts:
            number += 1


def _layers(layer: Any) -> Iterator[Any]:
    """The layers of nested models, each before its model."""
    if isinstance(layer, keras.Model):
        for inner in layer.layers:
            yield from _layers(inner)
    yield layer


def refuse_replicas(model: object) -> None:
    """Raise ``ValueError`` if Keras has wrapped the model in DDP, as it does under torchrun."""
    ddp = getattr(model, "ddp_model", None) if _ON_TORCH else None
    if ddp is not None and ddp.process_group.size() > 1:
        raise ValueError(
            f"Keras replicates this model over {ddp.process_group.size()} processes, which would "
            "drift apart as nodes. Start each without torch.distributed, or make them one node "
            "with group=torch.distributed.group.WORLD"
        )
