"""JAX models: a pytree in a ``Tree``, or a Flax NNX module. Rounds are merged by NumPy.

A training step may donate its arrays, which deletes them. So no array of the model is held from one
call to the next, and a snapshot is a copy on the device. A new array gets all that ``jit`` has seen
of the old one, so that a commit never recompiles the step.
"""

import re
import sys
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any
from weakref import WeakValueDictionary

from gradientmail.errors import MissingExtra

try:
    import jax
    import jax.numpy as jnp
    from jax.extend import core
except ModuleNotFoundError as error:
    raise MissingExtra("jax", "jax") from error

import numpy as np

from gradientmail.arithmetic.formulas import carried
from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.backend.assigned import Arrays, AssignedParameters, spec_of
from gradientmail.backend.base import Array, trainable_changed
from gradientmail.backend.numpy.backend import NumpyBackend
from gradientmail.backend.pieces import Piece
from gradientmail.backend.state import State
from gradientmail.backend.tree import Cell, Tree
from gradientmail.utils.slices import locate

# Older versions have it in ``jax.core``.
_trace_state = getattr(core, "get_opaque_trace_state", None) or jax.core.get_opaque_trace_state

UNTRAINED_STEPS = 3
"""If the model gets no new array in this many first steps, the loop trains a copy of it."""
_LOCAL_VARIABLES = {"RngState", "Cache", "Intermediate", "Perturbation", "OptState", "MetricState"}
"""The kinds of NNX variables that are no part of a model."""
_LOOP_ADVICE = (
    "Train the session's own model: tree.value = train_step(tree.value, ...), then "
    "session.step(...). If you split an NNX module, give the session gm.Tree(state)"
)


class JaxBackend(NumpyBackend):
    """Binds a ``Tree`` or a Flax NNX module, and computes rounds in NumPy."""

    name = "jax"

    def bind(self, model: object) -> "JaxParameters":
        """The trained arrays of ``model``."""
        return JaxParameters(model)


class JaxParameters(AssignedParameters):
    """Reads and writes a pytree's arrays. NNX variables are set in place, other leaves replaced."""

    def __init__(self, model: object) -> None:
        """Raise ``TypeError`` or ``ValueError`` if the model cannot be exchanged."""
        tree = Tree(model) if _is_nnx(model, "Module") else model
        if not isinstance(tree, Tree):
            raise TypeError(
                f"a model is a gm.Tree(parameters) or a flax.nnx.Module, not a {type(model)}"
            )
        self._cell = tree.cell
        self._trace = _trace_state()
        self._module = self._cell.value if _is_nnx(self._cell.value, "Module") else None
        self.identity = frozenset({id(self._cell if self._module is None else self._module)})
        self._structure: Any = None
        self._leaf_indices: dict[str, int] = {}
        self._written = WeakValueDictionary[str, Any]()
        self._steps = 0
        self._is_trained = False
        self._filters = tree.trained, tree.buffers
        self._kinds: dict[str, str] = {}
        self._is_training = True
        leaves = self._leaves()
        trained = self._of_kind("trained")
        if not trained:
            raise ValueError(
                f"the model has no floating-point array to train, with trained={tree.trained!r}"
            )
        names = self._of_kind("trained", "buffer", "frozen")
        arrays = {name: _array_of(leaves[self._leaf_indices[name]]) for name in names}
        super().__init__(arrays, trained, self._of_kind("buffer"))
        self._read(arrays)

    def _kind(self, name: str, leaf: Any) -> str:
        """Return what a leaf is to the run; nothing if it belongs to the node.

        That is a cache, a metric, an optimizer's state or a random key. In a plain pytree, scalars
        and uint32 are taken for the loop's counters and keys.
        """
        array = _array_of(leaf)
        is_variable = _is_nnx(leaf, "Variable")
        if _is_float(array):
            trained, buffers = self._filters
            is_parameter = not is_variable or _is_nnx(leaf, "Param")
            is_statistic = _is_nnx(leaf, "BatchStat") or "batch_stats" in name
            if _matches(buffers, name, leaf, default=is_statistic):
                return "buffer"
            if _matches(trained, name, leaf, default=is_parameter):
                return "trained"
            if is_parameter:
                return "frozen"
        if not isinstance(array, jax.Array | np.ndarray):
            return ""
        if is_variable:
            kinds = {kind.__name__ for kind in type(leaf).__mro__}
            return "state" if kinds.isdisjoint(_LOCAL_VARIABLES) else ""
        is_counter = not array.ndim and array.dtype != bool
        return "" if is_counter or array.dtype == np.uint32 else "state"

    def _of_kind(self, *kinds: str) -> list[str]:
        return [name for name, kind in self._kinds.items() if kind in kinds]

    def check(self) -> None:
        """Raise ``ValueError`` if the model has changed, or has a new array to train."""
        super().check()
        for name in self._of_kind("trained") if self._is_training else ():
            if name not in self._specs:
                raise trainable_changed(f"the parameter {name!r} was added")

    def end_training(self) -> None:
        """From now on, the model may get new arrays."""
        self._is_training = False

    def release_model(self) -> None:
        """Drop the model."""
        self._cell = Cell(None)
        self._module = None
        self._structure = None

    # Reading and writing

    def _root(self) -> Any:
        """The pytree. An NNX module's state has its very variables, and tied ones only once."""
        if self._module is None:
            return self._cell.value
        nnx = sys.modules["flax.nnx"]
        return nnx.state(self._cell.value, nnx.Variable)

    def _leaves(self) -> list[Any]:
        """The current leaves. ``_leaf_indices`` caches their names, which are slow to find."""
        root = self._root()
        leaves, structure = jax.tree.flatten(root, _is_leaf)
        if self._structure is None or structure != self._structure:
            names = [_name(path) for path, _ in jax.tree.leaves_with_path(root, _is_leaf)]
            twice = [name for name, count in Counter(names).items() if count > 1]
            if twice:
                raise ValueError(f"two leaves are both called {twice[0]!r}; rename one")
            self._leaf_indices = {name: index for index, name in enumerate(names)}
            self._kinds = dict(zip(names, map(self._kind, names, leaves), strict=True))
            self._structure = structure
        return leaves

    def _array(self, leaves: list[Any], name: str) -> Array:
        array = _array_of(leaves[self._leaf_indices[name]]) if name in self._leaf_indices else None
        if not _is_float(array):
            raise ValueError(
                f"the parameter {name!r} was removed from the model since the session began"
            )
        spec = self._specs.get(name)
        if spec is not None and spec != spec_of(name, array):
            raise ValueError(
                f"the parameter {name!r} was {spec} when the session began and is "
                f"{spec_of(name, array)}; the training step must keep its dtype and shape"
            )
        if not isinstance(array, jax.Array):
            return jax.device_put(np.array(array))
        if array.is_deleted():
            raise ValueError(
                f"the parameter {name!r} was donated, and not replaced. {_LOOP_ADVICE}"
            )
        if not array.is_fully_addressable:
            raise ValueError(
                f"the parameter {name!r} spans several processes. Make each process a node, with "
                "the whole model on its jax.local_devices()"
            )
        return array

    def _read(self, names: Collection[str]) -> Arrays:
        leaves = self._leaves()
        return {name: self._array(leaves, name) for name in names}

    def _to_numpy(self, array: Array) -> Values:
        if isinstance(array, np.ndarray):
            return array
        return np.asarray(jax.device_put(array, may_alias=False))  # an array caches its host copy

    def finish_steps(self) -> None:
        """Wait for the device. Its queue is short, so a commit's many operations would wait too."""
        jax.block_until_ready(self._read(self._specs))

    def capture(self, arrays: Arrays) -> Callable[[], None]:
        """Copy the arrays on their devices; the returned function moves the copies to the host."""
        located = self._located(arrays)
        whole = {name: array for name, array, rows in located if rows is None}
        copies = jax.device_put(whole, may_alias=False)
        held = [(arrays[name], copied) for name, copied in copies.items()]
        for name, array, rows in located:
            if rows is not None:
                held += _copied_rows(array, rows, arrays[name])

        def copy() -> None:
            while held:
                np.copyto(*held[-1])
                del held[-1]

        return copy

    def _write(self, staged: Arrays, origin: Arrays, share: float) -> None:
        leaves = self._leaves()
        for name, values in staged.items():
            tensor, rows = locate(name, self._specs)
            old = self._array(leaves, tensor)
            # An uncommitted array must stay on its device without being committed to it.
            sharding = old.sharding if old.committed else None
            with jax.default_device(next(iter(old.devices()))):
                if rows is not None:
                    new = _with_rows(old, rows, values, origin.get(name), share)
                else:
                    new = jax.device_put(values, sharding)
                    if name in origin:
                        new = _moved(new, old, jax.device_put(origin[name], sharding), share)
                if old.weak_type:
                    new = old.at[...].set(new)
                new = jax.device_put(new, sharding)
            self._written[tensor] = new
            index = self._leaf_indices[tensor]
            leaves[index] = _leaf_with(leaves[index], new)
        self._replace(leaves)

    def _state(self) -> Arrays:
        leaves = self._leaves()
        names = self._of_kind("trained", "buffer", "frozen", "state")
        arrays = {name: _array_of(leaves[self._leaf_indices[name]]) for name in names}
        return {name: array for name, array in arrays.items() if hasattr(array, "dtype")}

    def write_state(self, state: State) -> None:
        """Replace the arrays of the state, each on the devices of the old one."""
        arrays = self._state()
        leaves = self._leaves()
        for name in arrays.keys() & state.keys():
            old = arrays[name]
            new = np.array(state[name], old.dtype)
            if isinstance(old, jax.Array):
                new = old.at[...].set(new) if old.weak_type else new
                with jax.default_device(next(iter(old.devices()))):
                    new = jax.device_put(new, old.sharding if old.committed else None)
            index = self._leaf_indices[name]
            leaves[index] = _leaf_with(leaves[index], new)
        self._replace(leaves)

    def _replace(self, leaves: list[Any]) -> None:
        if self._module is None:
            self._cell.value = jax.tree.unflatten(self._structure, leaves)
            self._cell.is_unread = True
            self._cell.was_overwritten = False

    # Every step

    def add_number(self, total: Any, value: Any) -> Any:
        """Add in float32 on the device."""
        self._check_trace()
        if not isinstance(value, jax.Array):
            return super().add_number(total, value)
        if value.size != 1:
            raise ValueError(f"it is an array of shape {value.shape}")
        return _added(np.float32(0) if total is None else total, value)

    def check_step(self) -> bool:
        """Raise ``RuntimeError`` inside ``jit``, and in a loop that loses its commits."""
        self._check_trace()
        if self._cell.was_overwritten:
            raise RuntimeError(f"the loop overwrote a commit that it had not read. {_LOOP_ADVICE}")
        if not self._is_trained:
            arrays = self._read(self._specs)
            self._steps += 1
            self._is_trained = any(arrays[name] is not self._written.get(name) for name in arrays)
            if not self._is_trained and self._steps >= UNTRAINED_STEPS:
                raise RuntimeError(
                    f"the model got no new array in {self._steps} steps. {_LOOP_ADVICE}"
                )
        return True

    def _check_trace(self) -> None:
        if _trace_state() != self._trace:
            raise RuntimeError(
                "session.step was called inside jit, scan or another transformation, where it "
                "would run only once. Call it in the Python loop, after the compiled step"
            )


# A slice need not divide evenly among the devices, so each works on its shard, outside any mesh.
_NO_MESH = jax.sharding.Mesh(np.empty((), object), ())


def _piece_of(shard: Any) -> Piece:
    return Piece(tuple(side.start or 0 for side in shard.index), shard.data.shape)


def _copied_rows(array: Array, rows: slice, host: Values) -> list[tuple[Values, Array]]:
    """Copy these rows on their devices. Return each copy after its place in ``host``."""
    copies = []
    with jax.set_mesh(_NO_MESH):
        for shard in array.addressable_shards:
            piece = _piece_of(shard)
            shared = piece.within(rows)
            if shard.replica_id == 0 and 0 not in shared.shape:
                copied = _rows(shard.data, piece.own_rows(rows).start, shared.shape[0])
                copies.append((shared.of(host), copied))
    return copies


def _with_rows(
    old: Array, rows: slice, committed: Values, origin: Values | None, share: float
) -> Array:
    """Return ``old`` with ``Θ + share·(θ − origin)`` in these rows; or Θ, without an origin."""
    shards = []
    with jax.set_mesh(_NO_MESH):
        for shard in old.addressable_shards:
            piece = _piece_of(shard)
            shared = piece.within(rows)
            own_origin = None if origin is None else shared.of(origin)
            start = piece.own_rows(rows).start
            shards.append(_updated(shard.data, start, shared.of(committed), own_origin, share))
    if not old.committed:
        return shards[0]
    return jax.make_array_from_single_device_arrays(old.shape, old.sharding, shards)


_rows = jax.jit(jax.lax.dynamic_slice_in_dim, static_argnums=2)


@jax.jit
def _updated(theta: Array, start: int, committed: Array, origin: Array, share: float) -> Array:
    if origin is not None:
        committed = _moved(committed, _rows(theta, start, len(committed)), origin, share)
    return jax.lax.dynamic_update_slice_in_dim(theta, committed, start, axis=0)


@jax.jit
def _moved(committed: Array, theta: Array, origin: Array, share: float) -> Array:
    wide = (array.astype(jnp.float32) for array in (committed, theta, origin))
    return carried(*wide, share=share).astype(committed.dtype)


@jax.jit
def _added(total: Array, value: Array) -> Array:
    return total + value.reshape(()).astype(jnp.float32)


def _is_nnx(node: object, kind: str) -> bool:
    """Whether ``node`` is of this class of ``flax.nnx``. Does not import Flax."""
    return isinstance(node, getattr(sys.modules.get("flax.nnx"), kind, ()))


def _is_leaf(node: object) -> bool:
    """Whether to treat ``node`` as one leaf.

    That keeps an optimizer's state local: an outer step could make Adam's variance negative.
    """
    return _is_nnx(node, "Variable") or type(node).__module__.startswith("optax.")


def _array_of(leaf: Any) -> Any:
    if not _is_nnx(leaf, "Variable"):
        return leaf
    return leaf.get_value() if hasattr(leaf, "get_value") else leaf.value  # Flax 0.11


def _leaf_with(leaf: Any, array: Array) -> Any:
    """The leaf for ``array``: an NNX variable, which is set in place, or the array itself."""
    if not _is_nnx(leaf, "Variable"):
        return array
    if hasattr(leaf, "set_value"):
        leaf.set_value(array)
    else:
        leaf.value = array
    return leaf


def _is_float(leaf: Any) -> bool:
    return isinstance(leaf, (jax.Array, np.ndarray)) and jnp.issubdtype(leaf.dtype, jnp.inexact)


def _name(path: Any) -> str:
    return jax.tree_util.keystr(path, simple=True, separator=".") or "value"


def _matches(chosen: Any, name: str, leaf: object, default: bool) -> bool:
    """Whether a filter of ``Tree`` selects a leaf."""
    if chosen is None:
        return default
    if isinstance(chosen, str):
        return re.search(chosen, name) is not None
    if not _is_nnx(leaf, "Variable"):
        raise TypeError(
            f"{name!r} is not an NNX variable, so a filter must be a regular expression for "
            f"names, not {chosen!r:.80}"
        )
    path = tuple(int(key) if key.isdecimal() else key for key in name.split("."))
    return sys.modules["flax.nnx"].filterlib.to_predicate(chosen)(path, leaf)
