"""The outer step: applies a fragment's merged pseudo-gradient Δ, which gives its next version.

Nesterov momentum in fp32, as in DiLoCo (arXiv 2311.08105; its defaults are lr 0.7, momentum 0.9)::

    m ← β·m + Δ        master ← master − η·(Δ + β·m)

A pseudo-gradient (delta) is the last commit minus a node's weights. Like a gradient, it points
against the direction in which the node has moved.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from gradientmail.backend.base import Array, Backend, Combination
from gradientmail.core.algorithm.precision import (
    LARGEST,
    QUANTIZED,
    encode_difference,
    encode_tensors,
    format_of,
    fp32_array,
    largest,
    scale_name,
    theta_is_master,
)
from gradientmail.utils.buffers import Take
from gradientmail.utils.pool import each_tensor
from gradientmail.utils.schema import TensorSpec


@dataclass(frozen=True, slots=True)
class FragmentState:
    """A committed version of one fragment. Its arrays have the same names as in the payloads.

    ``theta`` holds the parameters in their own dtypes. ``outer`` holds ``momentum.<name>``, and
    also ``master.<name>`` unless theta is itself the master (the unrounded fp32 value). For the
    initial version, ``outer`` is empty: the momentum is zero, and theta serves as the master.
    """

    theta: Mapping[str, Array]
    outer: Mapping[str, Array]

    def momentum(self, name: str) -> Array | None:
        """The fp32 momentum of a parameter, None for zero."""
        return self.outer.get(f"momentum.{name}")

    def master(self, name: str) -> Array:
        """The parameter as the outer step reads it: its fp32 master, or theta."""
        return self.outer.get(f"master.{name}", self.theta[name])


@dataclass(frozen=True, slots=True)
class Transition:
    """The inputs and outputs of an outer step, from one version of a fragment to the next.

    ``new.theta`` holds the fragment's arrays, and ``new.outer`` those of ``outer_specs``. If
    commits carry an update, ``update`` holds the arrays of ``update_specs``.

    ``final`` means that all snapshots of the round come from nodes that are leaving. The step is
    then simply ``master − Δ``, and the momentum stays unchanged.

    Without ``final`` the step may work in place: ``new.outer`` may be ``old.outer``.
    """

    old: FragmentState
    deltas: Mapping[str, Combination]
    new: FragmentState
    update: Mapping[str, Array]
    final: bool


@dataclass(frozen=True, slots=True)
class OuterStep:
    """The outer optimizer, SGD with Nesterov momentum. A call writes a fragment's next version."""

    lr: float
    momentum: float
    commit_dtype: str | None

    def __call__(
        self, backend: Backend, specs: Sequence[TensorSpec], change: Transition, take: Take
    ) -> tuple[str, ...]:
        """Write the next version of the parameters ``specs`` of a fragment.

        Values that overflow their dtype are clamped, so finite contributions never make parameters
        infinite. Returns the names of the clamped parameters.
        """
        clamped = []
        for spec in specs:
            fits = self._step(backend, spec, change, take)
            if not fits:
                clamped.append(spec.name)
        return tuple(clamped)

    def _step(self, backend: Backend, spec: TensorSpec, change: Transition, take: Take) -> bool:
        """Write the momentum and the master, then the update and Θ. Return whether all fit."""
        name = spec.name
        new = change.new
        fits = self._move(backend, spec, change)
        if not fits:
            backend.clamp(new.outer[f"momentum.{name}"], LARGEST["F32"])
            backend.clamp(new.master(name), LARGEST["F32"])
        if theta_is_master(spec, self.commit_dtype):
            return fits
        if self.commit_dtype is not None:
            self._commit_update(backend, spec, change, take)
        else:
            backend.encode(new.master(name), spec.dtype, new.theta[name], None)
        # After a clamped master, theta may be finite: encoding saturates instead of overflowing.
        if fits and backend.is_finite(new.theta[name]):
            return True
        self._clamp_theta(backend, spec, change, take)
        return False

    def _move(self, backend: Backend, spec: TensorSpec, change: Transition) -> bool:
        """Write the momentum and the master. Return whether they are finite."""
        if change.final:
            return self._final_step(backend, spec.name, change, change.old.master(spec.name))
        return self._nesterov_step(backend, spec.name, change)

    def _clamp_theta(
        self, backend: Backend, spec: TensorSpec, change: Transition, take: Take
    ) -> None:
        """Clamp the update and theta to their largest finite values.

        A node that rebuilds theta from the update may then get a different hash. In that case it
        fetches theta instead.
        """
        old = change.old
        new = change.new
        if self.commit_dtype is not None:
            difference = fp32_array(backend, spec, take)
            backend.subtract(new.master(spec.name), old.theta[spec.name], difference)
            backend.clamp(difference, largest(format_of(spec, self.commit_dtype)))
            named = {spec.name: difference}
            encode_tensors(backend, named, [spec], self.commit_dtype, change.update)
            self._apply(backend, spec, change, take)
        backend.clamp(new.theta[spec.name], LARGEST[spec.dtype])

    def _nesterov_step(self, backend: Backend, name: str, change: Transition) -> bool:
        """Take the step. Return whether the new master is finite; if so, the momentum is too."""
        return backend.nesterov(
            change.deltas[name],
            change.old.momentum(name),
            change.old.master(name),
            beta=self.momentum,
            lr=self.lr,
            new_momentum=change.new.outer[f"momentum.{name}"],
            new_master=change.new.master(name),
        )

    def _final_step(self, backend: Backend, name: str, change: Transition, start: Array) -> bool:
        """Write ``start − Δ`` as the new master, and keep the momentum.

        Return whether the master is finite.
        """
        momentum = change.new.outer[f"momentum.{name}"]
        old_momentum = change.old.momentum(name)
        backend.combine(change.deltas[name], momentum)  # holds Δ until the old value is copied
        backend.subtract(start, momentum, change.new.master(name))
        backend.combine(() if old_momentum is None else ((1.0, old_momentum),), momentum)
        return backend.is_finite(change.new.master(name))

    def _commit_update(
        self, backend: Backend, spec: TensorSpec, change: Transition, take: Take
    ) -> None:
        """Encode the update and add it to the old Θ. The master itself stays unrounded."""
        master = {spec.name: change.new.master(spec.name)}
        encode_difference(
            backend, master, change.old.theta, [spec], self.commit_dtype, change.update, take
        )
        self._apply(backend, spec, change, take)

    def _apply(self, backend: Backend, spec: TensorSpec, change: Transition, take: Take) -> None:
        old = change.old.theta
        new = change.new.theta
        apply_update(backend, [spec], old, change.update, self.commit_dtype, new, take)


def apply_update(
    backend: Backend,
    specs: Sequence[TensorSpec],
    theta: Mapping[str, Array],
    update: Mapping[str, Array],
    commit_dtype: str | None,
    out: Mapping[str, Array],
    take: Take,
) -> None:
    """Write ``theta + decoded update`` into ``out``, in the parameters' dtypes.

    Every node gets the same bytes.
    """

    def apply(spec: TensorSpec) -> None:
        old = theta[spec.name]
        data = update[spec.name]
        new = out[spec.name]
        encoding = format_of(spec, commit_dtype)
        if encoding in QUANTIZED:
            scale = update[scale_name(spec.name)]
            make_scratch = partial(fp32_array, backend, spec, take)
            backend.add_decoded(old, data, encoding, scale, new, make_scratch)
        else:
            backend.add(old, data, new)

    each_tensor(apply, specs)
