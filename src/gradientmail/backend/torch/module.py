"""Chooses the tensors of a ``torch.nn.Module`` that are exchanged, and notices if they change."""

import math
from collections.abc import (
    Callable,
    Collection,
    Container,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import Any, override

from gradientmail.backend.base import Array, trainable_changed
from gradientmail.backend.constants import Constant
from gradientmail.backend.fingerprints import ALIAS
from gradientmail.backend.state import Checksum, State, Values
from gradientmail.backend.torch.adapters import AdapterWatch
from gradientmail.backend.torch.constants import constants_of
from gradientmail.backend.torch.discarded import DiscardedWeights
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.model import TorchParameters
from gradientmail.backend.torch.names import Place, aliases, modules, places
from gradientmail.backend.torch.optimizers import Optimizers, is_finite
from gradientmail.backend.torch.refusals import can_exchange, check_memory, storage_of
from gradientmail.backend.torch.shards import is_partitioned, is_sharded, local, whole_shape
from gradientmail.backend.torch.state import (
    checksum_of,
    mergeable,
    own_attribute,
    read,
    read_later,
    state_places,
    write,
)
from gradientmail.backend.torch.untrained import fingerprints_of
from gradientmail.backend.torch.zero import refuse_hidden_engine
from gradientmail.utils.schema import OUTSIDE
from gradientmail.utils.slices import locate

AHEAD_BYTES = 2**22
"""A larger tensor of the state is not read ahead, since PyTorch never frees pinned memory."""
_UNFREEZE = (
    "If your loop freezes it for a part of each iteration, as a GAN may, unfreeze it again with "
    "requires_grad_(True) before the iteration ends"
)


class ModuleParameters(TorchParameters):
    """Reads and writes a module's trainable parameters, its averaged buffers, and its state."""

    def __init__(self, model: Any) -> None:
        """Raise ``ValueError`` if the model cannot be exchanged."""
        trained = [place for place in places(model, "parameter") if place.tensor.requires_grad]
        if not trained:
            raise ValueError(
                "the model has no trainable parameter: none has requires_grad=True. Create its "
                "layers first. To load a run for inference, call align before freezing or "
                "quantizing the model (with PEFT: from_pretrained(..., is_trainable=True))"
            )
        self._model = model
        self._is_training = True
        self._trained = _by_name(trained)
        self._averageable = _by_name(
            [one for one in places(model, "buffer") if can_exchange(one.tensor)]
        )
        self._optimizers = Optimizers()
        self._discarded = DiscardedWeights([])
        self._adapters = AdapterWatch(model)
        self._mergeable = [
            module
            for _, _, module in modules(model)
            if mergeable(module) and any(tensor.requires_grad for tensor in module.parameters())
        ]
        self._remember_structure()
        super().__init__({place.name: place.tensor for place in trained}, {})
        self._check_masters()
        check_memory(self.tensors())
        self.defaults = frozenset(self._averageable.keys() & _statistics(model))

    @property
    def buffers(self) -> frozenset[str]:  # type: ignore[override]
        """The floating-point buffers, except masks and ranges that hold an infinity."""
        named = self._averageable.items()
        return frozenset(name for name, place in named if not _is_mask(place.tensor))

    @override
    def add_optimizers(self, optimizers: Sequence[Any], *, follows_copies: bool) -> None:
        self._optimizers = Optimizers(self._parameters.values(), follows_copies=follows_copies)
        self._optimizers.watch(optimizers)
        # Second, so that it sees an optimizer's copies only once they have followed the weights.
        self._discarded = DiscardedWeights([*self._parameters.values()] if follows_copies else [])
        self.defaults |= {name for name, one in self._outside().items() if can_exchange(one)}

    def _outside(self) -> dict[str, Tensor]:
        return {f"{OUTSIDE}{index}": one for index, one in enumerate(self._optimizers.outside)}

    @override
    def select(self, names: Container[str]) -> None:
        parameters = {name: place.tensor for name, place in self._trained.items()}
        parameters |= {name: one for name, one in self._outside().items() if name in names}
        buffers = {name: place for name, place in self._averageable.items() if name in names}
        self._select(parameters, buffers)
        check_memory(self.tensors())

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

    def bind_as_before(self) -> bool:
        """Use the old names, as the oldest runs do; return whether they differ."""
        before = self._trained.keys() | self._averageable.keys()
        self._trained = {place.old_name: place for place in self._trained.values()}
        self._averageable = {place.old_name: place for place in self._averageable.values()}
        self.select(())
        return before != self._trained.keys() | self._averageable.keys()

    def end_training(self) -> None:
        """From now on, ``check`` accepts parameters that were frozen, unfrozen or added."""
        self._is_training = False

    # Writing

    @override
    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        with self._loading(staged):
            super().apply(staged, mixing=mixing)

    @override
    def carry_over(
        self, staged: Mapping[str, Array], origin: Mapping[str, Array], share: float
    ) -> bool:
        with self._loading(staged):
            return super().carry_over(staged, origin, share)

    @contextmanager
    def _loading(self, names: Iterable[str]) -> Generator[None]:
        """Wrap a write: unmerge adapters meanwhile, and let copies of the weights follow."""
        tensors = {locate(name, self._shapes)[0] for name in names} & self._parameters.keys()
        with ExitStack() as stack:
            for layer in self._mergeable if tensors else ():
                if layer.merged and not layer.training:  # some layers merge in ``eval``
                    stack.callback(layer.eval)
                    layer.train()
                if layer.merged and self._is_training:
                    raise ValueError(
                        f"the model's {type(layer).__name__} has merged its adapter, so it would "
                        "ignore the run's. Unmerge it first (with PEFT: model.unmerge_adapter())"
                    )
            if tensors:
                stack.enter_context(self._optimizers.following(map(self._whole, tensors)))
            yield
        self._discarded.note_load()

    @override
    def reset_optimizers(self) -> bool:
        for module in self._model.modules():  # unless the run has restored its statistics
            can_reset = own_attribute(module, "reset_running_stats")
            if can_reset and not is_finite(module.buffers(recurse=False)):
                module.reset_running_stats()
        return self._optimizers.reset()

    # The state

    def _state(self) -> dict[str, Place]:
        """The places of all tensors that are not exchanged, nor views of those that are."""
        exchanged = [self._whole(spec.name) for spec in self.schema]
        ids = set(map(id, exchanged))
        storages = set(map(storage_of, exchanged)) - {0}
        outside = self._outside()
        found = chain(state_places(self._model), (Place(x, x, outside, x) for x in outside))
        return {
            place.name: place
            for place in found
            if id(place.tensor) not in ids and storage_of(place.tensor) not in storages
        }

    @override
    def checksums(self, names: Container[str] | None = None) -> Mapping[str, Checksum]:
        """Leave out the parameters that adapters merge into, unless they are in ``names``.

        Only rounding changes them, as long as no adapter is restarted.
        """
        adapted = self._adapted(only_merged=names is not None)
        found = (
            (name, checksum_of(place.tensor))
            for name, place in self._state().items()
            if (names is None or name in names) and id(place.tensor) not in adapted
        )
        return {name: checksum for name, checksum in found if checksum is not None}

    @override
    def constants(self) -> Mapping[str, Constant]:
        """Leave out the parameters that an adapter is merged into now."""
        merged = self._adapted(only_merged=True)
        tensors = {
            name: place.tensor
            for name, place in self._state().items()
            if not (place.tensor is None or id(place.tensor) in merged or name.startswith(OUTSIDE))
        }
        return constants_of(tensors, self._parameters.values())

    @override
    def merged_bases(self) -> Collection[str]:
        base = self._adapters.merged_base()
        if base is None:
            return ()
        bases = {id(base), *self._adapted(only_merged=False)}
        return [name for name, place in self._state().items() if id(place.tensor) in bases]

    def _adapted(self, *, only_merged: bool) -> set[int]:
        """The ids of the parameters in the layers that can merge an adapter, or have done so."""
        layers = (module for _, _, module in modules(self._model) if mergeable(module))
        chosen = (layer for layer in layers if layer.merged or not only_merged)
        return {id(tensor) for layer in chosen for tensor in layer.parameters()}

    @override
    def read_state(self, names: Collection[str]) -> State:
        found = self._state()
        values = {name: getattr(found.get(name), "tensor", None) for name in names}
        return {name: read(tensor) for name, tensor in values.items() if tensor is not None}

    @override
    def read_ahead(self, names: Collection[str]) -> Mapping[str, Callable[[], Values]]:
        found = self._state() if names else {}
        tensors = {name: found[name].tensor for name in names if name in found}
        return {
            name: read_later(tensor)
            for name, tensor in tensors.items()
            if getattr(tensor, "is_cuda", False)
            and not (is_sharded(tensor) or is_partitioned(tensor))
            if tensor.nbytes <= AHEAD_BYTES
        }

    @override
    def write_state(self, state: State) -> None:
        found = self._state()
        for name, values in state.items():
            if name in found:
                write(found[name], values, next(self._model.parameters()).device)
            elif name.startswith(OUTSIDE):
                self._optimizers.loaded[int(name.removeprefix(OUTSIDE))] = values

    # Changes of the model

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

    @override
    def check_step(self) -> bool:
        """Raise ``ValueError`` if the step has undone the weights that joining has loaded."""
        return self._discarded.check_step()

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
        for name, place in self._trained.items():
            if (place.key, id(self._parameters[name])) not in held:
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
        self._optimizers = Optimizers()
        self._discarded = DiscardedWeights([])
        self._adapters = AdapterWatch(self._model)
        self._mergeable = list[Any]()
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


def _statistics(model: Any) -> Iterator[str]:
    """The names of the norm layers' statistics, unless a layer is frozen and in eval mode."""
    for prefix, _, module in modules(model):
        is_trained = any(tensor.requires_grad for tensor in module.parameters(recurse=False))
        if own_attribute(module, "track_running_stats") and (is_trained or module.training):
            yield from (prefix + "running_mean", prefix + "running_var")


def _is_mask(buffer: Any) -> bool:
    """Whether a buffer holds an infinity, but no NaN."""
    return bool(local(buffer).isinf().any() and not local(buffer).isnan().any())


def _changed(what: str) -> ValueError:
    return ValueError(f"{trainable_changed(what)}, and load values in place (without assign=True)")
