"""Chooses the tensors of a ``torch.nn.Module`` that are exchanged, and notices if they change."""

import math
from collections.abc import Callable, Mapping
from itertools import chain
from typing import Any

from gradientmail.backend.base import Array, Sums
from gradientmail.backend.fingerprints import ALIAS
from gradientmail.backend.torch.chunks import torch
from gradientmail.backend.torch.model import TorchParameters
from gradientmail.backend.torch.names import Place, aliases, modules, places
from gradientmail.backend.torch.refusals import check_memory
from gradientmail.backend.torch.shards import local, whole_shape
from gradientmail.backend.torch.untrained import fingerprints_of
from gradientmail.backend.torch.zero import refuse_hidden_engine

_UNFREEZE = (
    "If your loop freezes it for a part of each iteration, as a GAN may, unfreeze it again with "
    "requires_grad_(True) before the iteration ends"
)


class ModuleParameters(TorchParameters):
    """Reads and writes a module's trainable parameters and, with ``averaged``, its float buffers.

    A buffer with infinities is a *mask*. It stays local, unless the run exchanges it.
    """

    def __init__(self, model: Any, *, averaged: bool) -> None:
        """Raise ``ValueError`` if the model cannot be exchanged."""
        trained = [place for place in places(model, "parameter") if place.tensor.requires_grad]
        if not trained:
            raise ValueError(
                "the model has no trainable parameter: none has requires_grad=True. Create its "
                "layers first. To load a run for inference, call align before freezing or "
                "quantizing the model (with PEFT: from_pretrained(..., is_trainable=True))"
            )
        floats = [place for place in places(model, "buffer") if place.tensor.is_floating_point()]
        self._model = model
        self._is_training = True
        self._is_deferred = False
        self._trained = _by_name(trained)
        self._averageable = _by_name(floats if averaged else [])
        self._remember_structure()
        buffers = {
            name: place for name, place in self._averageable.items() if not _is_mask(place.tensor)
        }
        super().__init__(torch, {place.name: place.tensor for place in trained}, buffers)
        self._check_masters()
        check_memory(self.tensors())
        unsent = [place for place in floats if place.name not in buffers]
        if averaged:
            # Only masks are left. A running minimum or maximum begins as infinities alone.
            unsent = [place for place in unsent if local(place.tensor).isinf().all()]
        self.local_buffers = tuple(sorted(place.name for place in unsent))

    def fingerprints(self) -> Mapping[str, str]:
        """The fingerprints of frozen parameters, buffers, tensor attributes and ties."""
        entries = fingerprints_of(self._model, [self._whole(spec.name) for spec in self.schema])
        return entries | {name + ALIAS: first for name, first in aliases(self._model)}

    def frozen_weights(self) -> int:
        """The number of elements in the parameters that need no gradient."""
        tensors = (place.tensor for place in places(self._model, "parameter"))
        frozen = (tensor for tensor in tensors if not tensor.requires_grad)
        built = (tensor for tensor in frozen if not torch.nn.parameter.is_lazy(tensor))
        return sum(math.prod(whole_shape(tensor)) for tensor in built)

    def defer_buffers(self) -> None:
        """Let ``average_only`` choose any of the floating-point buffers, or none."""
        self._is_deferred = True
        buffers = places(self._model, "buffer")
        self._averageable = {
            place.name: place for place in buffers if place.tensor.is_floating_point()
        }

    def average_only(self, names: frozenset[str]) -> None:
        """Average only the buffers and masks in ``names``; do nothing if the model lacks any."""
        if (names or self._is_deferred) and names <= self._averageable.keys():
            finite = {name for name, place in self._buffers.items() if not _is_mask(place.tensor)}
            self.local_buffers = tuple(sorted(finite.union(self.local_buffers) - names))
            self._select(self._parameters, {name: self._averageable[name] for name in names})

    def bind_as_before(self) -> bool:
        """Use the old names and average all masks, as the oldest runs; return if it differs."""
        before = self.schema
        self._trained = {place.old_name: place for place in self._trained.values()}
        self._averageable = {place.old_name: place for place in self._averageable.values()}
        buffers = dict[str, Place]() if self._is_deferred else self._averageable
        self._select({name: place.tensor for name, place in self._trained.items()}, buffers)
        return self.schema != before

    def end_training(self) -> None:
        """From now on, ``check`` accepts parameters that were frozen, unfrozen or added."""
        self._is_training = False

    def snapshot(self, arrays: Mapping[str, Array], sums: Sums) -> tuple[Callable[[], None], Sums]:
        """``check``, then take the snapshot."""
        self.check()
        return super().snapshot(arrays, sums)

    def _check_masters(self) -> None:
        """Raise ``ValueError`` if float32 copies of the parameters would undo each commit."""
        refuse_hidden_engine(self._parameters)

    def check(self) -> None:
        """Raise ``ValueError`` unless the model holds and trains just the exchanged tensors.

        Modules may be wrapped or moved, and frozen parameters may come and go.
        """
        self._check_masters()
        if self._structure() != self._checked_structure:
            self._check_parameters()
            self._check_buffers()
            self._remember_structure()

    def _remember_structure(self) -> None:
        """Note the modules' tables, so that a snapshot need not walk an unchanged model."""
        found = [module for _, _, module in modules(self._model)]
        self._child_tables = [module._modules for module in found]  # noqa: SLF001
        self._parameter_tables = [module._parameters for module in found]  # noqa: SLF001
        self._checked_structure = self._structure()

    def _structure(self) -> tuple[list[Any], list[str], list[int]]:
        """The children in the tables, the parameters' keys, and the trainable parameters' ids."""
        parameters = chain.from_iterable(map(dict.values, self._parameter_tables))
        return (
            list(chain.from_iterable(map(dict.values, self._child_tables))),
            list(chain.from_iterable(self._parameter_tables)),
            [id(tensor) for tensor in parameters if tensor is not None and tensor.requires_grad],
        )

    def _check_parameters(self) -> None:
        """Raise ``ValueError`` if the trainable parameters have changed.

        Keys count too: pruning and parametrizations give a tensor another key and meaning.
        """
        held = {
            (key, id(parameter)): (prefix + key, parameter)
            for prefix, _, module in modules(self._model)
            for key, parameter in module._parameters.items()  # noqa: SLF001
            if parameter is not None
        }
        for name, parameter in self._parameters.items():
            if (self._trained[name].key, id(parameter)) not in held:
                raise _changed(f"the parameter {name!r} was removed, renamed or replaced")
        if not self._is_training:
            return
        for name, parameter in held.values():
            is_exchanged = id(parameter) in self.identity
            if parameter.requires_grad != is_exchanged:
                how = "added or unfrozen" if parameter.requires_grad else "frozen"
                error = _changed(f"the parameter {name!r} was {how}")
                raise error if parameter.requires_grad else ValueError(f"{error}. {_UNFREEZE}")

    def _check_buffers(self) -> None:
        tables = {id(module._buffers) for _, _, module in modules(self._model)}  # noqa: SLF001
        for name, place in self._buffers.items():
            if id(place.table) not in tables:
                raise _changed(f"the buffer {name!r} was removed or replaced")

    def release_model(self) -> None:
        """Drop the model."""
        super().release_model()
        self._model = torch.nn.Module()
        self._trained = dict[str, Place]()
        self._averageable = dict[str, Place]()
        self._remember_structure()


def _by_name(found: list[Place]) -> dict[str, Place]:
    named: dict[str, Place] = {}
    for place in found:
        if place.name in named:
            raise ValueError(
                f"two tensors are both called {place.name!r} after the model's wrappers are "
                "removed; rename one"
            )
        named[place.name] = place
    return named


def _is_mask(buffer: Any) -> bool:
    """Whether a buffer holds an infinity, but no NaN."""
    try:
        return bool(local(buffer).isinf().any() and not local(buffer).isnan().any())
    except (RuntimeError, ValueError):  # sparse or lazy, which ``tensor_spec`` refuses
        return False


def _changed(what: str) -> ValueError:
    return ValueError(
        f"{what} since the session began. All nodes of a run exchange the same tensors: change "
        "the model before or after the session, and load values in place (without assign=True)"
    )
