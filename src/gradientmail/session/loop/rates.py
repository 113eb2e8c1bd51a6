"""Applies ``rate_factor`` to a PyTorch optimizer: a higher learning rate, and less momentum.

The values change only while the optimizer updates the weights. Schedulers, logs and checkpoints
therefore see the script's own values, and the factor does not compound in a scheduler that
multiplies the previous learning rate.
"""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from torch.optim import SGD, Optimizer

from gradientmail.algorithm.rate_factor import shortened

type Arguments = tuple[tuple[Any, ...], dict[str, Any]]


def innermost(optimizer: Any) -> Any:
    """Return the underlying optimizer, without the wrappers of Accelerate or DeepSpeed."""
    while (inner := getattr(optimizer, "optimizer", optimizer)) is not optimizer:
        optimizer = inner
    return optimizer


def scale_rates(optimizer: Any, factor: Callable[[], float], undo: ExitStack) -> None:
    """Let each step of ``optimizer`` apply the present ``factor``, until ``undo`` closes."""
    optimizer = innermost(optimizer)  # the wrappers call no hooks
    scaling = _Scaling(optimizer, factor)
    undo.callback(scaling.restore)  # a step may have raised
    with suppress(AttributeError):  # a wrapper that skips ``Optimizer.__init__`` has no hooks
        undo.callback(optimizer.register_step_post_hook(scaling.after_step).remove)
        undo.callback(optimizer.register_step_pre_hook(scaling.before_step).remove)


def _shortened_sgd(group: dict[str, Any], factor: float) -> dict[str, Any]:
    """Return SGD settings with less momentum, whose step is ``factor`` times the usual one.

    SGD's momentum buffer is a sum of gradients, not a mean. Lowering the dampening preserves its
    magnitude.
    """
    usual = group["momentum"]
    short = shortened(usual, factor)
    dampening = 1 - (1 - group["dampening"]) * (1 - short) / (1 - usual)
    length = 1 - usual + short if group["nesterov"] else 1  # the relative norm of ``g + β·buffer``
    return {"momentum": short, "dampening": dampening, "lr": group["lr"] * factor / length}


class _Scaling:
    """Step hooks that scale an optimizer's learning rate and momentum, and then restore them."""

    def __init__(self, optimizer: Optimizer, factor: Callable[[], float]) -> None:
        self._optimizer = optimizer
        self._factor = factor
        self._replaced: list[tuple[dict[str, Any], dict[str, Any]]] = []
        """Each changed group of parameters, with the script's own values."""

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

    def _apply_after(self, closure: Callable[[], object]) -> object:
        self.restore()
        loss = closure()
        self._apply()
        return loss

    def _apply(self) -> None:
        self.restore()
        factor = self._factor()
        if factor == 1:
            return
        # A schedule-free optimizer uses β₁ to convert its weights between train and eval mode, so
        # its β₁ must not change.
        has_modes = hasattr(self._optimizer, "eval")
        for group in self._optimizer.param_groups:
            changes: dict[str, Any] = {}
            if group.get("lr") is not None:
                changes["lr"] = group["lr"] * factor
            if group.get("betas") and not has_modes:
                first, *others = group["betas"]
                changes["betas"] = (shortened(first, factor), *others)
            if isinstance(self._optimizer, SGD) and 0 < group["momentum"] < 1:
                changes |= _shortened_sgd(group, factor)
            self._replaced.append((group, {name: group[name] for name in changes}))
            group.update(changes)

    def restore(self) -> None:
        """Put the script's own values back."""
        while self._replaced:
            group, own = self._replaced.pop()
            group.update(own)
