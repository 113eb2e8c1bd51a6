"""Says which optimizers a script has, and what their settings are.

A number is a number, also in a tensor, as compiled and low-precision optimizers keep their rate.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from gradientmail.backend.torch.cuda import Reading, is_capturing

type Group = dict[str, Any]

_latest = WeakIdKeyDictionary()
"""For each rate on a GPU, its last known value and the reading that is on its way."""


def innermost(optimizer: Any) -> Any:
    """Return the underlying optimizer, without the wrappers that keep it as ``optimizer``."""
    while (inner := getattr(optimizer, "optimizer", optimizer)) is not optimizer:
        optimizer = inner
    return optimizer


def _ignore(*arguments: object) -> None:
    """A step hook that does nothing."""


def has_hooks(optimizer: Any) -> bool:
    """Whether it takes step hooks. A wrapper that skips ``Optimizer.__init__`` does not."""
    try:
        optimizer.register_step_post_hook(_ignore).remove()
    except AttributeError:
        return False
    return True


def has_modes(optimizer: Any) -> bool:
    """Whether it is schedule-free. It then needs a fixed momentum to convert its weights."""
    return hasattr(optimizer, "eval")


def stepping(given: Iterable[Any]) -> list[Any]:
    """Return the optimizers whose ``step`` may run: the given ones, and then their ``parts_of``.

    A container that takes no hooks is left out if it has parts.
    """
    found = list(map(innermost, given))
    for optimizer in found:  # it grows, since a part may have parts
        found += [part for part in parts_of(optimizer) if id(part) not in map(id, found)]
    return [each for each in found if has_hooks(each) or not parts_of(each)]


def parts_of(container: Any) -> list[Optimizer]:
    """Return the optimizers in its attributes that train its parameters with their own groups."""
    if has_modes(container):
        return []
    held: list[Any] = []
    for value in getattr(container, "__dict__", {}).values():
        members = list(value.values()) if isinstance(value, dict) else value
        held += members if isinstance(members, (list, tuple)) else [members]
    groups = getattr(container, "param_groups", []) if has_hooks(container) else []
    parameters = parameters_in(groups)
    shared = set(map(id, groups))
    parts = {id(innermost(each)): innermost(each) for each in held if isinstance(each, Optimizer)}
    return [
        part
        for part in parts.values()
        if part is not container
        and shared.isdisjoint(map(id, part.param_groups))
        and (not groups or parameters & parameters_in(part.param_groups))
    ]


def parameters_in(groups: Iterable[Group]) -> set[int]:
    """Return the ``id`` of each parameter in these groups."""
    return {id(parameter) for group in groups for parameter in group["params"]}


def as_numbers(settings: Mapping[str, Any]) -> Group:
    """Return a group's settings with numbers in place of tensors. It waits for their device."""

    def plain(value: object) -> object:
        if isinstance(value, tuple):
            return tuple(map(plain, value))
        return value.item() if isinstance(value, Tensor) and value.numel() == 1 else value

    return {name: plain(value) for name, value in settings.items() if name != "params"}


def has_zero_rate(optimizer: Any) -> bool:
    """Whether it has learning rates, and all are 0. It waits for their device."""
    return {as_numbers(group).get("lr") for group in optimizer.param_groups} - {None} == {0}


def read_rate(optimizer: Any) -> float | Reading:
    """Return the first group's learning rate, or 0. One on a GPU is only sent on its way here."""
    rate = _rate_in(optimizer)
    if isinstance(rate, Tensor) and rate.is_cuda:
        return 0.0 if is_capturing() else Reading(rate)
    return float(rate)


def rate_of(optimizer: Any) -> float:
    """Like ``read_rate``, but of a rate on a GPU the latest value that has arrived.

    Only the first call for such a tensor waits.
    """
    rate = _rate_in(optimizer)
    if not (isinstance(rate, Tensor) and rate.is_cuda):
        return float(rate)
    value, reading = _latest.get(rate, (0.0, None))
    if not is_capturing() and (reading is None or reading.is_ready()):
        value = float(rate if reading is None else reading)
        _latest[rate] = value, Reading(rate)
    return value


def _rate_in(optimizer: Any) -> Any:
    rate = optimizer.param_groups[0].get("lr") if optimizer.param_groups else None
    return 0.0 if rate is None else rate
