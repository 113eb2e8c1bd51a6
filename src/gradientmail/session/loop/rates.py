"""Applies a session's ``rate_factor`` and ``momentum_power`` to a PyTorch optimizer.

The values change only while the optimizer updates the weights. Schedulers, logs and checkpoints
therefore see the script's own values, and the factor does not compound in a scheduler that
multiplies the previous learning rate.
"""

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from torch.optim import Optimizer

from gradientmail.algorithm.auto import OptimizerFacts
from gradientmail.session.loop.optimizer_settings import (
    Group,
    as_numbers,
    has_hooks,
    has_modes,
    parameters_in,
    parts_of,
    stepping,
)

type Arguments = tuple[tuple[Any, ...], dict[str, Any]]

SGD_KEY = "dampening"
RMSPROP_KEY = "centered"
MUON_KEY = "ns_steps"
"""Each of these settings belongs to one algorithm of ``torch.optim``, also inside a wrapper."""
HIGH_SGD_RATE = 0.15
"""The limit for ``lr / (1 − momentum)``. In benchmarks, ``Sum`` holds at 0.1 and fails at 0.2."""
ADVERSARIAL_MOMENTUM = 0.5
"""Scripts of GANs set Adam's β₁ to this or less."""
LARGEST_SGD_POWER = 3
"""With a shorter momentum, SGD applies more of each gradient at once, and so is less stable."""
LARGEST_SPARED_POWER = 4
"""If Muon or Lion kept more of their momentum than this, it would lag far behind the model."""


def facts_of(optimizers: Iterable[Any]) -> OptimizerFacts | None:
    """Describe a script's optimizers; None if one has a momentum that cannot change."""
    inner = stepping(optimizers)
    if not inner or not all(map(has_hooks, inner)) or any(map(has_modes, inner)):
        return None
    groups = [as_numbers(group) for optimizer in inner for group in optimizer.param_groups]
    if any(map(_has_unknown_momentum, groups)):
        return None
    if any(map(_is_high_rate_sgd, groups)):
        return OptimizerFacts("high_rate_sgd")
    if any(SGD_KEY in group for group in groups):
        return OptimizerFacts("sgd")
    has_several = len({id(optimizer.param_groups) for optimizer in inner}) > 1
    if has_several and all(map(_has_short_momentum, groups)):
        return OptimizerFacts("adversarial")
    is_adam = all("betas" in group and not _normalizes(group) for group in groups)
    return OptimizerFacts("ordinary", min(map(_peak_rate, groups), default=0) if is_adam else 0)


def scale_rates(
    optimizer: Any,
    factor: Callable[[], float],
    undo: ExitStack,
    power: Callable[[], float] | None = None,
) -> None:
    """Let each step of ``optimizer`` apply the present ``factor``, until ``undo`` closes.

    The momentum is raised to the present ``power``, which by default is the factor's square.
    """
    power = power or (lambda: max(factor(), 1.0) ** 2)
    for each in stepping([optimizer]):
        scale_own_rates(each, factor, undo, power)


def scale_own_rates(
    optimizer: Any, factor: Callable[[], float], undo: ExitStack, power: Callable[[], float]
) -> Callable[[], None]:
    """Like ``scale_rates``, for one of the ``stepping`` optimizers.

    Returns a function that puts the script's values back, for a hook that runs before these do.
    """
    scaling = _Scaling(optimizer, factor, power)
    undo.callback(scaling.restore)  # a step may have raised
    if has_hooks(optimizer):
        undo.callback(optimizer.register_step_post_hook(scaling.after_step).remove)
        undo.callback(optimizer.register_step_pre_hook(scaling.before_step).remove)
        saving = optimizer.register_state_dict_post_hook(scaling.with_own_values, prepend=True)
        undo.callback(saving.remove)
    return scaling.restore


def _peak_rate(group: Group) -> float:
    """A scheduler may have lowered ``lr`` for its warmup already."""
    return max(group.get(name) or 0 for name in ("lr", "initial_lr", "max_lr"))


def _is_high_rate_sgd(group: Group) -> bool:
    return SGD_KEY in group and _peak_rate(group) > HIGH_SGD_RATE * (1 - group.get("momentum", 0))


def _has_short_momentum(group: Group) -> bool:
    first, *_ = group.get("betas") or (None,)
    return first is not None and first <= ADVERSARIAL_MOMENTUM


def _has_unknown_momentum(group: Group) -> bool:
    """Whether a shorter momentum might shorten the steps too, by an amount that is not known."""
    return bool(group.get("momentum")) and group.keys().isdisjoint((SGD_KEY, RMSPROP_KEY, MUON_KEY))


def _normalizes(group: Group) -> bool:
    """Whether each update has a fixed length, as in Muon and Lion. Adam's ``eps`` rules it out."""
    return MUON_KEY in group or ("betas" in group and not group.get("eps"))


def _spared(power: float, factor: float) -> float:
    """Return the power for the momentum of a normalized update.

    A shorter momentum leaves less signal in such a step. So it keeps the part of its momentum for
    which the run has raised the learning rate, because its steps fall short.
    """
    return max(power / min(max(round(factor**2, 6), 1.0), LARGEST_SPARED_POWER), 1.0)


def _shortened(group: Group, factor: float, power: float) -> tuple[Group, float]:
    """Return a group's settings for a shorter momentum, and what that multiplies its steps by."""
    first, *others = group.get("betas") or (None,)
    if first is not None:
        return {"betas": (first**power, *others)}, 1.0
    usual = group.get("momentum")
    if not usual or usual >= 1 or _has_unknown_momentum(group):
        return {}, 1.0
    if SGD_KEY in group:
        short = usual ** min(power, max(LARGEST_SGD_POWER, factor**2))
        # The buffer is a sum of gradients, not a mean. A lower dampening preserves its magnitude.
        dampening = 1 - (1 - group["dampening"]) * (1 - short) / (1 - usual)
        length = 1 - usual + short if group.get("nesterov") else 1  # of ``g + β·buffer``
        return {"momentum": short, "dampening": dampening}, length
    short = usual**power
    return {"momentum": short}, (1 - usual) / (1 - short) if RMSPROP_KEY in group else 1.0


@dataclass
class _Replaced:
    """A group of parameters that is scaled at the moment, and the script's own values for it."""

    group: Group
    own: Group


_replaced = WeakValueDictionary[int, _Replaced]()
"""By the ``id`` of the group. Optimizers may share their groups, as SAM and its base do."""


class _Scaling:
    """Step hooks that scale an optimizer's learning rate and momentum, and then restore them."""

    def __init__(
        self,
        optimizer: Optimizer,
        factor: Callable[[], float],
        power: Callable[[], float],
    ) -> None:
        self._optimizer = optimizer
        self._has_modes = has_modes(optimizer)
        self._factor = factor
        self._power = power
        self._replaced: list[_Replaced] = []
        of_parts = parameters_in(
            group for part in parts_of(optimizer) for group in part.param_groups
        )
        groups = enumerate(optimizer.param_groups if of_parts else ())
        self._left_to_parts = {
            index for index, group in groups if of_parts & parameters_in([group])
        }
        """The groups that an optimizer inside this one trains, which is scaled itself."""

    def before_step(self, _: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
        """Scale the learning rates. With a closure, do so only after it has run.

        The closure is the script's code, so it must see the script's own learning rates.
        """
        closure = kwargs.get("closure")
        if closure is None:
            self._apply()
            return args, kwargs
        return args, kwargs | {"closure": partial(self._apply_after, closure)}

    def after_step(self, *_: object) -> None:
        """Restore the learning rates."""
        self.restore()

    def with_own_values(self, optimizer: Optimizer, state: dict[str, Any]) -> None:
        """Put the script's values into a ``state_dict`` that is saved in an interrupted step."""
        for group, saved in zip(optimizer.param_groups, state["param_groups"], strict=False):
            if replaced := _replaced.get(id(group)):
                saved.update(replaced.own)

    def _apply_after(self, closure: Callable[[], object]) -> object:
        self.restore()
        loss = closure()
        self._apply()
        return loss

    def _apply(self) -> None:
        self.restore()
        factor = self._factor()
        power = 1.0 if self._has_modes else self._power()
        if factor == power == 1:
            return
        for index, group in enumerate(self._optimizer.param_groups):
            if id(group) in _replaced or index in self._left_to_parts:
                continue
            changes: Group = {}
            length = 1.0
            if power != 1:
                is_spared = _normalizes(group)
                own_power = _spared(power, factor) if is_spared else power
                changes, length = _shortened(group, factor, own_power)
            if group.get("lr") is not None and factor != length:
                changes["lr"] = group["lr"] * (factor / length)
            replaced = _Replaced(group, {name: group[name] for name in changes})
            self._replaced.append(replaced)
            _replaced[id(group)] = replaced
            group.update(changes)

    def restore(self) -> None:
        """Put the script's own values back."""
        while self._replaced:
            replaced = self._replaced[-1]  # it stays listed, in case a signal handler saves now
            replaced.group.update(replaced.own)
            _replaced.pop(id(replaced.group), None)
            self._replaced.pop()
