"""Finds the tensors of a PyTorch model, and the names under which they are exchanged.

One node may wrap its model (``torch.compile``, ``DistributedDataParallel``, activation
checkpointing) while another does not. The names therefore leave out the attribute in which a
wrapper holds its module. Wrappers are recognized by class alone, so a user's own attribute called
``module`` stays in the names.

In the oldest runs, the attribute of some wrappers is part of the names: the *old names*.
"""

import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from gradientmail.backend.torch.framework import torch
from gradientmail.backend.torch.refusals import Kind, check_module

_WRAPPERS = (
    ("torch._dynamo.eval_frame", "OptimizedModule", "_orig_mod"),
    ("torch.nn.parallel.distributed", "DistributedDataParallel", "module"),
    ("torch.nn.parallel.data_parallel", "DataParallel", "module"),
    ("deepspeed", "DeepSpeedEngine", "module"),
    (
        "torch.distributed.algorithms._checkpoint.checkpoint_wrapper",
        "ActivationWrapper",
        "_checkpoint_wrapped_module",
    ),
)
"""For each wrapper: the Python module that defines it, its class name, and the attribute that holds
the wrapped module."""

_LATER_WRAPPERS = (
    ("lightning.fabric.wrappers", "_FabricModule", "_forward_module"),
    ("lightning_fabric.wrappers", "_FabricModule", "_forward_module"),
    ("torch.optim.swa_utils", "AveragedModel", "module"),
    ("timm.utils.model_ema", "ModelEmaV2", "module"),
    ("timm.utils.model_ema", "ModelEmaV3", "module"),
)
"""The wrappers whose attributes are part of the old names."""


@dataclass(frozen=True, slots=True, eq=False)
class Place:
    """A tensor's place in a module: ``table[key]``, which may hold another tensor later."""

    name: str
    old_name: str
    table: dict[str, Any]
    key: str

    @property
    def tensor(self) -> Any:
        """The tensor that is in this place now, or None if it was removed."""
        return self.table.get(self.key)


def places(model: Any, kind: Kind) -> Iterator[Place]:
    """Yield the place of each parameter or each buffer of ``model``, in PyTorch's order.

    A tied tensor appears once, under its first name. Buffers with ``persistent=False`` are left
    out, as in ``state_dict``.
    """
    seen: set[int] = set()
    for prefix, old_prefix, module in modules(model):
        table = module._parameters if kind == "parameter" else module._buffers  # noqa: SLF001
        skipped = () if kind == "parameter" else module._non_persistent_buffers_set  # noqa: SLF001
        for key, tensor in table.items():
            if tensor is not None and key not in skipped and id(tensor) not in seen:
                seen.add(id(tensor))
                yield Place(prefix + key, old_prefix + key, table, key)


def aliases(model: Any) -> Iterator[tuple[str, str]]:
    """Yield each further name that ``state_dict`` has for a tensor, and the tensor's first name."""
    first_names: dict[int, str] = {}
    for prefix, _, module in modules(model, repeats=True):
        for key, tensor in (module._parameters | module._buffers).items():  # noqa: SLF001
            if tensor is None or key in module._non_persistent_buffers_set:  # noqa: SLF001
                continue
            name = prefix + key
            first_name = first_names.setdefault(id(tensor), name)
            if name != first_name:
                yield name, first_name


def modules(model: Any, *, repeats: bool = False) -> Iterator[tuple[str, str, Any]]:
    """Yield ``(prefix of names, prefix of old names, module)`` once per module, parents first.

    With ``repeats``, a shared module comes once for each of its names.
    Scripted modules are left out. Raises ``ValueError`` as ``check_module`` does.
    """
    wrappers = _loaded(_WRAPPERS)
    later_wrappers = _loaded(_LATER_WRAPPERS)
    seen: set[int] = set()

    def walk(prefix: str, old_prefix: str, module: Any) -> Iterator[tuple[str, str, Any]]:
        seen.add(id(module))
        check_module(prefix, module)
        if isinstance(module, torch.jit.ScriptModule):
            return
        yield prefix, old_prefix, module
        hidden_before = {key for kind, key in wrappers if isinstance(module, kind)}
        hidden = hidden_before | {key for kind, key in later_wrappers if isinstance(module, kind)}
        for key, child in module._modules.items():  # noqa: SLF001
            if child is not None and id(child) not in seen:
                below = prefix if key in hidden else f"{prefix}{key}."
                old_below = old_prefix if key in hidden_before else f"{old_prefix}{key}."
                yield from walk(below, old_below, child)
        if repeats:
            seen.remove(id(module))

    return walk("", "", model)


def _loaded(wrappers: Iterable[tuple[str, str, str]]) -> list[tuple[type, str]]:
    """The class and attribute of each wrapper that is imported. No other can be in a model."""
    loaded: list[tuple[type, str]] = []
    for module_name, class_name, attribute in wrappers:
        wrapper = getattr(sys.modules.get(module_name), class_name, None)
        if isinstance(wrapper, type):
            loaded.append((wrapper, attribute))
    return loaded
