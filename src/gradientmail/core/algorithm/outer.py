"""The outer step: applies a fragment's merged pseudo-gradient Δ, which gives its next version.

Nesterov momentum in fp32, as in DiLoCo (arXiv 2311.08105; its defaults are lr 0.7, momentum 0.9)::

    m ← β·m + Δ        master ← master − η·(Δ + β·m)

A pseudo-gradient (delta) is the last commit minus a node's weights. Like a gradient, it points
against the direction in which the node has moved.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gradientmail.arithmetic.chunks import Chunk, all_elementwise
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.formulas import clamped
from gradientmail.arithmetic.library import Array
from gradientmail.arithmetic.operations import (
    Combination,
    add,
    clamp,
    combined,
    fill,
    has_finite_scales,
    subtract,
)
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.algorithm.precision import LARGEST, largest, theta_is_master
from gradientmail.utils.pool import each_tensor
from gradientmail.utils.schema import TensorSpec


def nesterov(
    delta: Array, momentum: Array | None, master: Array, *, beta: float, lr: float
) -> tuple[Array, Array]:
    """Return the new momentum and the new master. A ``momentum`` of None is zero."""
    momentum = delta if momentum is None else momentum * beta + delta
    return momentum, (momentum * beta + delta) * -lr + master


@dataclass(frozen=True, slots=True)
class FragmentState:
    """A committed version of one fragment. Its tensors have the same names as in the payloads.

    ``theta`` holds the parameters in their own dtypes. ``outer`` holds ``momentum.<name>``, and
    also ``master.<name>`` unless theta is itself the master (the unrounded fp32 value). For the
    initial version, ``outer`` is empty: the momentum is zero, and theta serves as the master.
    """

    theta: Mapping[str, Stored]
    outer: Mapping[str, Stored]

    def momentum(self, name: str) -> Stored | None:
        """Return a parameter's fp32 momentum, or None if it is zero because none is stored."""
        return self.outer.get(f"momentum.{name}")

    def read_momentum(self, chunk: Chunk, name: str) -> Array:
        """Return a chunk of a parameter's momentum, or zeros if none is stored."""
        momentum = self.momentum(name)
        return combined(chunk, ()) if momentum is None else chunk.read(momentum)

    def master(self, name: str) -> Stored:
        """Return a parameter's unrounded fp32 value, or the parameter if none is stored."""
        return self.outer.get(f"master.{name}", self.theta[name])


@dataclass(frozen=True, slots=True)
class Transition:
    """The inputs and outputs of an outer step, from one version of a fragment to the next.

    ``new.theta`` holds the fragment's tensors, and ``new.outer`` those of ``outer_specs``. If
    commits carry an update, ``update`` holds the tensors of ``update_specs``.

    ``final`` means that all snapshots of the round come from nodes that are leaving. The step is
    then simply ``master − Δ``, and the momentum stays unchanged.

    Without ``final`` the step may work in place: ``new.outer`` may be ``old.outer``.
    """

    old: FragmentState
    deltas: Mapping[str, Combination]
    new: FragmentState
    update: Mapping[str, Stored]
    final: bool


@dataclass(frozen=True, slots=True)
class OuterStep:
    """The outer optimizer, SGD with Nesterov momentum. A call writes a fragment's next version."""

    lr: float
    momentum: float
    commit_dtype: str | None

    def __call__(self, device: Device, spec: TensorSpec, change: Transition) -> bool:
        """Write one parameter's new momentum, master, update and value into ``change``.

        Values that overflow their dtype are clamped, so finite contributions never make parameters
        infinite. Returns False if any were.
        """
        name = spec.name
        momentum = change.new.outer[f"momentum.{name}"]
        master = change.new.master(name)

        def move(chunk: Chunk) -> bool:
            new_momentum, new_master = self.moved(chunk, spec, change)
            fits = chunk.is_finite(new_master)  # if so, the momentum is too
            if not fits:
                new_momentum = clamped(chunk.xp, new_momentum, LARGEST["F32"])
                new_master = clamped(chunk.xp, new_master, LARGEST["F32"])
            chunk.write(momentum, new_momentum)
            chunk.write(master, new_master)
            return fits

        def move_with_theta(chunk: Chunk) -> bool:
            fits = move(chunk)
            return _write_theta(chunk, name, change) and fits

        if theta_is_master(spec, self.commit_dtype):
            return all_elementwise(device, move, spec.count)
        update = change.update.get(name)
        if update is not None and update.dtype == "F8_E4M3":  # its scale needs the whole master
            theta = change.old.theta[name]
            fits = (
                all_elementwise(device, move, spec.count)
                and subtract(device, master, theta, update, is_exact=True)
                and add(device, theta, update, change.new.theta[name])
            )
        else:
            fits = all_elementwise(device, move_with_theta, spec.count, is_exact=True)
            fits = fits and (update is None or has_finite_scales(update))
        if not fits:  # after a clamped master, theta may be finite, since encoding saturates
            self._clamp_theta(device, spec, change)
        return fits

    def moved(self, chunk: Chunk, spec: TensorSpec, change: Transition) -> tuple[Array, Array]:
        """Return a chunk of a parameter's new momentum and master. Subclasses may override it."""
        delta = combined(chunk, change.deltas[spec.name])
        master = chunk.read(change.old.master(spec.name))
        if change.final:
            return change.old.read_momentum(chunk, spec.name), master - delta
        stored = change.old.momentum(spec.name)
        momentum = None if stored is None else chunk.read(stored)
        return nesterov(delta, momentum, master, beta=self.momentum, lr=self.lr)

    def _clamp_theta(self, device: Device, spec: TensorSpec, change: Transition) -> None:
        """Clamp the update and theta to their largest finite values.

        A node that rebuilds theta from the update may then get a different hash. In that case it
        fetches theta instead.
        """
        name = spec.name
        if self.commit_dtype is not None:
            theta = change.old.theta[name]
            update = change.update[name]
            write_clamped_update(
                device, change.new.master(name), theta, update, largest(update.dtype)
            )
            add(device, theta, update, change.new.theta[name])
        clamp(device, change.new.theta[name], LARGEST[spec.dtype])


def _write_theta(chunk: Chunk, name: str, change: Transition) -> bool:
    """Round the master, or encode its change and add that to Θ. Return whether Θ is finite."""
    values = chunk.read(change.new.master(name))
    if (update := change.update.get(name)) is not None:
        theta = chunk.read(change.old.theta[name])
        chunk.write(update, values - theta)
        values = theta + chunk.read(update)
    chunk.write(change.new.theta[name], values)
    return chunk.is_finite(chunk.read(change.new.theta[name]))


def write_clamped_update(
    device: Device, master: Stored, theta: Stored, update: Stored, limit: float
) -> None:
    """Write ``master − theta`` into ``update``, within [−limit, limit]."""

    def difference(chunk: Chunk) -> Array:
        return clamped(chunk.xp, chunk.read(master) - chunk.read(theta), limit)

    fill(device, update, difference, is_exact=True)


def apply_update(
    device: Device,
    specs: Sequence[TensorSpec],
    theta: Mapping[str, Stored],
    update: Mapping[str, Stored],
    out: Mapping[str, Stored],
) -> None:
    """Add a commit's ``update`` to the parameters ``theta``, into ``out``, alike on every node."""
    each_tensor(lambda x: add(device, theta[x.name], update[x.name], out[x.name]), specs)
