"""Finds the tensors of a PyTorch model, and the names under which they are exchanged.

One learner may wrap its model (``torch.compile``, ``DistributedDataParallel``, activation
checkpointing) while another does not. The names therefore leave out the attribute in which a
wrapper holds its module. Wrappers are recognized by class alone, so a user's own attribute called
``module`` stays in the names.

In runs of version 0.1.0, the attribute of some wrappers is part of the names. Names in that form
are called *traced names* here; they have nothing to do with ``torch.jit.trace``.

This file reads each module's *tables*: the dicts ``_parameters``, ``_buffers`` and ``_modules``. It
imports no framework, since a wrapper whose class was never imported cannot be part of a model.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import is_
from types import SimpleNamespace
from typing import Any, Literal

from gradientmail.backend.torch.shards import is_sharded
from gradientmail.runtime.signals import ignoring
from gradientmail.schema import TensorSpec

_DTYPES = {"torch.float32": "F32", "torch.float16": "F16", "torch.bfloat16": "BF16"}

_WRAPPERS = (
    ("torch._dynamo.eval_frame", "OptimizedModule", "_orig_mod"),
    ("torch.nn.parallel.distributed", "DistributedDataParallel", "module"),
    ("torch.nn.parallel.data_parallel", "DataParallel", "module"),
    (
        "torch.distributed.algorithms._checkpoint.checkpoint_wrapper",
        "ActivationWrapper",
        "_checkpoint_wrapped_module",
    ),
)
"""For each wrapper: the Python module that defines it, its class name, and the attribute that holds
the wrapped module."""

_TRACED_WRAPPERS = (
    ("lightning.fabric.wrappers", "_FabricModule", "_forward_module"),
    ("lightning_fabric.wrappers", "_FabricModule", "_forward_module"),
    ("torch.optim.swa_utils", "AveragedModel", "module"),
    ("timm.utils.model_ema", "ModelEmaV2", "module"),
    ("timm.utils.model_ema", "ModelEmaV3", "module"),
    ("deepspeed.runtime.engine", "DeepSpeedEngine", "module"),
)
"""More wrappers, in the format of ``_WRAPPERS``. The attributes of these wrappers are left out of
the names, but not out of the traced names."""

_SHARDING = ("torch.distributed.fsdp.fully_sharded_data_parallel", "FullyShardedDataParallel")
"""FSDP1's wrapper class, whose parameters are shards even if they look whole."""

_SCRIPTED = ("torch.jit._script", "ScriptModule")

type Wrappers = list[tuple[type, str]]
"""Pairs of a wrapper's class and the attribute that holds the wrapped module."""
type Kind = Literal["parameter", "buffer"]


@dataclass(frozen=True, slots=True, eq=False)
class Place:
    """A tensor's place in the model: ``table[key]``, which may hold another tensor later."""

    name: str
    traced_name: str
    """The name in runs of version 0.1.0, which includes the attributes of some wrappers."""
    table: dict[str, Any]
    key: str

    @property
    def tensor(self) -> Any:
        """The tensor that is in this place now, or None if it was removed."""
        return self.table.get(self.key)


def places(model: Any, kind: Kind) -> Iterator[Place]:
    """Yield the place of each parameter or each buffer of ``model``, in PyTorch's order.

    A tied tensor appears once, under its first name. Buffers with ``persistent=False`` are left
    out, as in ``state_dict``. Raises ``ValueError`` if two tensors have the same name once wrappers
    are left out, or if the model uses FSDP1.
    """
    names: set[str] = set()
    tensors: set[int] = set()
    for prefix, traced, module in modules(model):
        table = module._parameters if kind == "parameter" else module._buffers  # noqa: SLF001
        skipped = () if kind == "parameter" else module._non_persistent_buffers_set  # noqa: SLF001
        for key, tensor in table.items():
            if tensor is None or key in skipped or id(tensor) in tensors:
                continue
            name = prefix + key
            if name in names and key == "n_averaged":  # the counters of nested AveragedModels
                continue
            if name in names:
                raise ValueError(
                    f"two {kind}s are both called {name!r} once the wrappers around the model "
                    "are left out; rename one"
                )
            names.add(name)
            tensors.add(id(tensor))
            yield Place(name, traced + key, table, key)


def modules(model: Any) -> Iterator[tuple[str, str, Any]]:
    """Yield ``(prefix of names, prefix of traced names, module)`` once per module, parents first.

    Raises ``ValueError`` for a module that is scripted and trainable, or sharded by FSDP1.
    """
    wrappers = _loaded_wrappers(_WRAPPERS), _loaded_wrappers(_TRACED_WRAPPERS)
    return _modules("", "", model, wrappers, set())


def _loaded(module: str, name: str) -> type | None:
    found = getattr(sys.modules.get(module), name, None)
    return found if isinstance(found, type) else None


def _loaded_wrappers(wrappers: Iterable[tuple[str, str, str]]) -> Wrappers:
    found = ((_loaded(module, name), attribute) for module, name, attribute in wrappers)
    return [(wrapper, attribute) for wrapper, attribute in found if wrapper is not None]


def _modules(
    prefix: str,
    traced: str,
    module: Any,
    wrappers: tuple[Wrappers, Wrappers],
    seen: set[int],
) -> Iterator[tuple[str, str, Any]]:
    if id(module) in seen:
        return
    seen.add(id(module))
    where = f"the module {prefix.removesuffix('.')}" if prefix else "the model"
    if isinstance(module, _loaded(*_SHARDING) or ()):
        raise ValueError(  # noqa: TRY004 - as for every model that cannot be exchanged
            f"{where} is sharded by FullyShardedDataParallel (FSDP1). {_USE_FSDP2}"
        )
    if isinstance(module, _loaded(*_SCRIPTED) or ()):
        module = _scripted_tables(where, module)
    yield prefix, traced, module
    plain, leaves_trace = (_inner(module, some) for some in wrappers)
    for name, child in module._modules.items():  # noqa: SLF001
        if child is not None:
            below = prefix if name in (plain, leaves_trace) else f"{prefix}{name}."
            traced_below = traced if name == plain else f"{traced}{name}."
            yield from _modules(below, traced_below, child, wrappers, seen)


def _scripted_tables(where: str, module: Any) -> Any:
    """Return a stand-in for a frozen scripted module, with the tables that an eager one has.

    Its buffers are marked as not persistent, so they stay local.
    """
    parameters, buffers = dict(module.named_parameters()), dict(module.named_buffers())
    if any(one.requires_grad for one in parameters.values()):
        raise ValueError(
            f"{where} is scripted (torch.jit) and has trainable parameters. Train or align the "
            "eager model, and script it afterwards. If this is a part that the run does not train, "
            "freeze each of its parameters"
        )
    return SimpleNamespace(
        _parameters=parameters,
        _buffers=buffers,
        _non_persistent_buffers_set=set(buffers),
        _modules={},
        _scripted_module=module,
    )


def is_scripted(module: Any) -> bool:
    """Whether ``modules`` has yielded this as the stand-in for a scripted module."""
    return isinstance(module, SimpleNamespace)


def _inner(module: Any, wrappers: Wrappers) -> str | None:
    """The attribute that holds the wrapped module, or None if ``module`` is not a wrapper."""
    return next((attribute for kind, attribute in wrappers if isinstance(module, kind)), None)


_USE_FSDP2 = (
    "Shard the model with torch.distributed.fsdp.fully_shard (FSDP2; in Accelerate fsdp_version=2, "
    "in Lightning ModelParallelStrategy), or replicate it with DistributedDataParallel alone"
)


def tensor_spec(name: str, tensor: Any, kind: Kind = "parameter") -> TensorSpec:
    """A tensor's name, dtype and shape. Raises ``ValueError`` if it cannot be exchanged."""
    of_class = type(tensor)
    if of_class.__name__.startswith("Uninitialized"):
        raise ValueError(
            f"the {kind} {name!r} has no shape yet; run the model once before the session"
        )
    dtype = _DTYPES.get(str(tensor.dtype))
    if dtype is None and kind == "buffer":
        raise ValueError(
            f"the buffer {name!r} is {tensor.dtype}; those that are averaged can be float32, "
            "float16 or bfloat16. Convert it. If it is a constant, you can also register it with "
            "persistent=False, which leaves it out"
        )
    if dtype is None:
        raise ValueError(
            f"the parameter {name!r} is {tensor.dtype}; trainable parameters can be float32, "
            "float16 or bfloat16. Convert it, or leave it out with requires_grad=False"
        )
    # DeepSpeed's ZeRO 3, and DDP over tensor parallelism, keep shards in plain tensors. These
    # attributes mark such shards.
    is_marked = hasattr(tensor, "_st_info") or hasattr(tensor, "ds_tensor")
    if not is_sharded(tensor) and (is_marked or "torch.distributed." in of_class.__module__):
        raise ValueError(
            f"the {kind} {name!r} is a piece of a sharded tensor, but not a DTensor. {_USE_FSDP2}"
        )
    if tensor.device.type == "meta":
        raise ValueError(
            f"the {kind} {name!r} is on the meta device and has no values. Before the session, "
            "allocate the model with model.to_empty(device=...), then load or initialize weights"
        )
    if str(tensor.layout) != "torch.strided":
        raise ValueError(
            f"the {kind} {name!r} ({of_class.__name__}, {tensor.layout}, {tensor.device}) is "
            "not one whole dense tensor in memory, and cannot be exchanged. Make it dense, or "
            f"leave it out with {'persistent' if kind == 'buffer' else 'requires_grad'}=False"
        )
    if tensor.is_neg():
        raise ValueError(
            f"the {kind} {name!r} is a view that negates what is in memory (part of a conjugate), "
            "and cannot be exchanged. Give the model a copy: tensor.resolve_neg()"
        )
    return TensorSpec(name, dtype, tuple(tensor.shape))


def _offloaded(model: Any, buffers: Sequence[Place]) -> set[int]:
    """The ids of the tensors that Accelerate's hooks replace in each forward pass.

    Raises ``ValueError`` if one of them is trained, or is among the exchanged ``buffers``.
    """
    offloaded: set[int] = set()
    for _, _, module in modules(model):
        outer = vars(module).get("_hf_hook")
        for hook in getattr(outer, "hooks", [outer]):
            if getattr(hook, "offload", None) is True:
                offloaded.update(map(id, module.parameters(recurse=hook.place_submodules)))
                if hook.offload_buffers:
                    offloaded.update(map(id, module.buffers(recurse=hook.place_submodules)))
    trained = (place for place in places(model, "parameter") if place.tensor.requires_grad)
    for place in chain(trained, buffers) if offloaded else ():
        if id(place.tensor) in offloaded or place.tensor.is_meta:
            raise ValueError(
                f"{place.name!r} is offloaded by device_map or Accelerate, whose hooks would write "
                "the old values over a commit. To train, offload only frozen parameters. To "
                "evaluate, load the output of gradientmail export with --like"
            )
    return offloaded


class TrainedSet:
    """Records which parameters of a model are trained, and detects later changes.

    ``check`` runs with every snapshot, and takes about 0.3 µs for each tensor and module. It walks
    the model again only if a module's children or parameters have changed.
    """

    def __init__(self, model: Any, buffers: Sequence[Place] = ()) -> None:
        """Record the model's current parameters, and the places of the exchanged ``buffers``."""
        self._model = model
        self._buffers = {place.name: place for place in buffers}
        offloaded = _offloaded(model, buffers)
        found = [one for one in places(model, "parameter") if id(one.tensor) not in offloaded]
        adapted = tuple(prefix for prefix, _, one in modules(model) if is_adapted(one))
        self._remade = dict.fromkeys(
            one for one in found if one.name.startswith(adapted) and not one.tensor.requires_grad
        )
        """The places of frozen parameters in PEFT's layers. Its attention layer replaces these in
        every forward pass, so a reference to one would keep a second copy in memory."""
        self._places = [
            (place, place.table, place.key, place.tensor, bool(place.tensor.requires_grad))
            for place in found
            if place not in self._remade
        ]
        self.parameters = {place.name: p for place, _, _, p, trained in self._places if trained}
        """The trainable parameters by name."""
        self._parametrized = {
            prefix + key: module
            for prefix, _, module in modules(model)
            if "parametrizations." in prefix
            for key, parameter in module._parameters.items()  # noqa: SLF001
            if key.startswith("original") and parameter is not None and parameter.requires_grad
        }
        """Maps the name of each trainable ``original`` tensor to its parametrization."""
        self._adapters = {
            prefix.removesuffix("."): one
            for prefix, _, one in modules(model)
            if _trains_adapter(one)
        }
        self._ties = [uses for uses in self._uses().items() if len(uses[1]) > 1]
        self._is_training = True
        self._note_tables()

    def end_training(self) -> None:
        """From now on, ``check`` accepts parameters that were frozen or unfrozen."""
        self._is_training = False

    def resume_training(self) -> None:
        """Undo ``end_training``."""
        self._is_training = True

    def check(self) -> None:
        """Raise ``ValueError`` if a parameter was frozen, unfrozen, replaced, added or removed.

        It also raises if the module of an exchanged buffer was replaced.
        """
        for place, table, key, parameter, trained in self._places:
            now = table.get(key)
            if now is not parameter:
                is_renamed = any(one is parameter for one in table.values())
                raise ValueError(_replaced("parameter", place.name, now, is_renamed=is_renamed))
            if trained and now.is_meta:  # a shard keeps its identity when it moves
                raise ValueError(_replaced("parameter", place.name, now))
            if now.requires_grad is not trained and self._is_training:
                raise ValueError(_switched(place.name, now.requires_grad))
        self._check_remade()
        sizes = [list(map(len, tables)) for tables in self._tables]
        held = chain.from_iterable(map(dict.values, chain(*self._tables)))
        if (
            sizes != self._sizes
            or not all(map(is_, held, self._held))
            or _trained_ids(self._loose) != self._loose_ids
            or any(parameter.requires_grad is not trained for parameter, trained in self._later)
        ):
            self._check_modules()

    def _check_remade(self) -> None:
        gone = [place for place in self._remade if place.tensor is None]
        if gone and any(vars(one).get("merged_adapters") for _, _, one in modules(self._model)):
            # While PEFT's attention layer is merged, its weights are plain attributes.
            gone = [
                place
                for place in gone
                if not place.name.endswith(("in_proj_weight", "out_proj.base_layer.weight"))
            ]
        if gone:
            is_pruned = f"{gone[0].key}_orig" in gone[0].table
            raise ValueError(_replaced("parameter", gone[0].name, None, is_renamed=is_pruned))
        for place in self._remade:
            if _is_trained(place.tensor) and self._is_training:
                raise ValueError(_switched(place.name, trained=True))

    def _check_modules(self) -> None:
        """Walk the model again. Wrapping or regrouping modules is fine if the tensors stay."""
        known = {id(parameter) for _, _, _, parameter, _ in self._places}
        known |= {id(place.tensor) for place in self._remade}
        found: set[int] = set()
        for place in places(self._model, "parameter"):
            found.add(id(place.tensor))
            if id(place.tensor) not in known and place.tensor.requires_grad:
                if place.name in self.parameters:
                    raise ValueError(_replaced("parameter", place.name, place.tensor))
                raise ValueError(
                    f"the trainable parameter {place.name!r} was added since the session began, "
                    f"and would not be exchanged. {_BEFORE}"
                )
        for name, parameter in self.parameters.items():
            if id(parameter) not in found:
                raise ValueError(_replaced("parameter", name, None))
        # When a parametrization is removed, PyTorch keeps the parameter object. But the object
        # then holds the computed weight instead of the raw one.
        present = {id(module) for _, _, module in modules(self._model)}
        for name, holder in self._parametrized.items():
            if id(holder) not in present:
                raise ValueError(
                    f"the parametrization of {name!r} was removed since the session began, so a "
                    f"commit no longer fits the tensor. {_BEFORE}"
                )
        adapted = {prefix[:-1] for prefix, _, one in modules(self._model) if is_adapted(one)}
        for name, layer in self._adapters.items():  # a shared vector outlives its layers
            if id(layer) not in present and name not in adapted:  # PEFT may have rebuilt it
                raise ValueError(
                    f"the adapter of {name!r} was merged or removed since the session began, so "
                    "commits would not reach that layer. Merge it after the session"
                )
        self._check_ties()
        self._check_buffers()
        self._note_tables()

    def _uses(self) -> dict[int, list[tuple[str, str]]]:
        """For the ``id`` of each trainable parameter, the prefix and key of all its places."""
        uses: dict[int, list[tuple[str, str]]] = {id(one): [] for one in self.parameters.values()}
        for prefix, _, module in modules(self._model):
            for key, parameter in module._parameters.items():  # noqa: SLF001
                uses.get(id(parameter), []).append((prefix, key))
        return uses

    def _check_ties(self) -> None:
        """Raise if a tied parameter has lost a place to a copy, which no commit would reach."""
        uses, present = self._uses(), {prefix: one for prefix, _, one in modules(self._model)}
        known = {id(parameter): parameter for _, _, _, parameter, _ in self._places}
        known |= {id(place.tensor): place.tensor for place in self._remade}
        for tied, before in self._ties:
            lost = [at for at in before if at not in uses[tied] and len(uses[tied]) < len(before)]
            for prefix, key in lost:
                now = getattr(present.get(prefix), key, None)
                if now is not None and id(now) not in known and not _follows(now, known[tied]):
                    raise ValueError(
                        f"the parameter {prefix + key!r} is no longer tied as it was when the "
                        f"session began, so commits would not reach it. {_BEFORE}"
                    )

    def _check_buffers(self) -> None:
        tables = {id(module._buffers) for _, _, module in modules(self._model)}  # noqa: SLF001
        now = {place.name: place.tensor for place in places(self._model, "buffer")}
        for name, place in self._buffers.items():
            if id(place.table) not in tables:
                raise ValueError(_replaced("buffer", name, now.get(name)))

    def _note_tables(self) -> None:
        """Record every module's tables of parameters and children, with sizes and contents.

        This includes empty tables and tied parameters. It also records the frozen parameters that
        were added after the model was bound. Of a table with a remade parameter, it records only
        which parameters are trained.
        """
        found = [module for _, _, module in modules(self._model)]
        loose = {id(place.table): place.table for place in self._remade}
        self._loose = list(loose.values())
        self._loose_ids = _trained_ids(self._loose)
        self._tables: tuple[list[dict[str, Any]], list[dict[str, Any]]] = (
            [one._parameters for one in found if id(one._parameters) not in loose],  # noqa: SLF001
            [module._modules for module in found],  # noqa: SLF001
        )
        self._sizes = [list(map(len, tables)) for tables in self._tables]
        self._held = list(chain.from_iterable(map(dict.values, chain(*self._tables))))
        known = {id(parameter) for _, _, _, parameter, _ in self._places}
        self._later = [
            (parameter, parameter.requires_grad)
            for parameter in chain.from_iterable(map(dict.values, self._tables[0]))
            if parameter is not None and id(parameter) not in known
        ]


def _is_trained(parameter: Any) -> bool:
    return parameter is not None and parameter.requires_grad


def _trained_ids(tables: Iterable[dict[str, Any]]) -> list[int]:
    return [id(one) for table in tables for one in table.values() if _is_trained(one)]


def is_adapted(module: Any) -> bool:
    """Whether the module is a layer of PEFT, which holds adapters beside its base layer."""
    return "merged_adapters" in vars(module)


def _trains_adapter(module: Any) -> bool:
    named = module.named_parameters() if is_adapted(module) else ()
    return any(one.requires_grad and not name.startswith("base_layer.") for name, one in named)


def _follows(value: Any, parameter: Any) -> bool:
    """Whether ``value`` is computed from trained parameters, or is a view of ``parameter``."""
    with ignoring(AttributeError, RuntimeError):  # a quantized layer's ``weight`` is a method
        return value.requires_grad or 0 != value.data_ptr() == parameter.data_ptr()
    return False


_BEFORE = (
    "All nodes of a run exchange the same parameters from its beginning to its end: change the "
    "model before the session, or close it and begin another run"
)


def _switched(name: str, trained: bool) -> str:
    how = "unfrozen (requires_grad=True)" if trained else "frozen (requires_grad=False)"
    return f"the parameter {name!r} was {how} since the session began. {_BEFORE}"


def _replaced(kind: Kind, name: str, now: Any, *, is_renamed: bool = False) -> str:
    how = "removed from the model" if now is None else "replaced by another tensor"
    advice = "Copy values in place instead (model.load_state_dict without assign=True). "
    if is_renamed:
        return (
            f"the {kind} {name!r} was renamed since the session began, as pruning and spectral "
            f"norm do. {_BEFORE}"
        )
    if now is None:
        advice = ""
    elif now.is_meta:
        advice = "It is on the meta device now: offload weights only after the session. "
    return (
        f"the {kind} {name!r} was {how} since the session began, and the exchange would go on "
        f"with the old one. {advice}{_BEFORE}"
    )
