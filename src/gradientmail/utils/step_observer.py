"""``StepObserver``: notices the steps of PyTorch's optimizers, through their public hooks.

All observers of a process share one pair of hooks for each optimizer, so each hears of every step
that any of them has asked for. A pair is removed with the last observer that has asked for it.
"""

import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from typing import Any

type Listener = Callable[[Any], None]
"""A bound method that gets the optimizer."""


@dataclass
class _Hooks:
    """A pair of registered hooks, and the number of requests for it."""

    handles: list[Any]
    users: int = 0


class _AllOptimizers:
    """Stands for the optimizer of PyTorch's global hooks."""


_hooks = weakref.WeakKeyDictionary[Any, _Hooks]()
_observers: list[weakref.ref["StepObserver"]] = []
_lock = threading.RLock()  # the garbage collector may remove an observer while it is held


class StepObserver:
    """Calls ``before`` and ``after`` in the step of each hooked optimizer, outside compiled code.

    It refers to these methods only weakly, and is removed when its owner drops it.
    """

    def __init__(self, *, before: Listener | None = None, after: Listener | None = None) -> None:
        self._before = weakref.WeakMethod(before) if before else None
        self._after = weakref.WeakMethod(after) if after else None
        self.has_all = False
        """Whether it has asked for the steps of all optimizers."""
        self._undo = ExitStack()
        reference: weakref.ref[StepObserver] = weakref.ref(self)
        _observers.append(reference)
        self._undo.callback(_observers.remove, reference)
        weakref.finalize(self, self._undo.close)

    def hook(self, optimizer: Any) -> None:
        """Observe one optimizer. Raises ``AttributeError`` if it supports no step hooks."""

        def register() -> list[Any]:
            before, after = _uncompiled()
            return [
                optimizer.register_step_pre_hook(before),
                optimizer.register_step_post_hook(after),
            ]

        self._use(optimizer, register)

    def hook_all(self) -> None:
        """Observe every optimizer of the process, except in steps that are compiled."""

        def register() -> list[Any]:
            module = sys.modules["torch.optim.optimizer"]
            return [
                module.register_optimizer_step_pre_hook(_before_any_step),
                module.register_optimizer_step_post_hook(_after_any_step),
            ]

        if not self.has_all:
            self.has_all = True
            self._use(_AllOptimizers, register)

    def _use(self, optimizer: Any, register: Callable[[], list[Any]]) -> None:
        with _lock:
            hooks = _hooks[optimizer] if optimizer in _hooks else _Hooks(register())
            hooks.users += 1
            _hooks[optimizer] = hooks
        self._undo.callback(_release, weakref.ref(optimizer), hooks)

    def tell(self, optimizer: Any, *, is_before: bool) -> None:
        """Pass a step on to the listener for that moment, if there is one."""
        method = self._before if is_before else self._after
        listener = None if method is None else method()
        if listener is not None:
            listener(optimizer)

    def remove(self) -> None:
        """Stop listening, and remove the hooks that no other observer has asked for."""
        self._undo.close()


def _release(reference: weakref.ref[Any], hooks: _Hooks) -> None:
    with _lock:
        hooks.users -= 1
        if hooks.users:
            return
        for handle in hooks.handles:
            handle.remove()
        if (optimizer := reference()) is not None:
            del _hooks[optimizer]


def _tell_all(optimizer: Any, *, is_before: bool) -> None:
    for reference in _observers.copy():
        if (observer := reference()) is not None:
            observer.tell(optimizer, is_before=is_before)


def _before_step(optimizer: Any, *_: object) -> None:
    _tell_all(optimizer, is_before=True)


def _after_step(optimizer: Any, *_: object) -> None:
    _tell_all(optimizer, is_before=False)


@cache
def _uncompiled() -> tuple[Any, Any]:
    """Keep ``torch.compile`` out of the hooks. This imports Dynamo, as any optimizer does."""
    disable = sys.modules["torch"].compiler.disable
    return disable(_before_step), disable(_after_step)


def _is_for_global_hook(optimizer: Any) -> bool:
    return not sys.modules["torch"].compiler.is_compiling() and optimizer not in _hooks


def _before_any_step(optimizer: Any, *_arguments: object) -> None:
    if _is_for_global_hook(optimizer):
        before, _ = _uncompiled()
        before(optimizer)


def _after_any_step(optimizer: Any, *_arguments: object) -> None:
    if _is_for_global_hook(optimizer):
        _, after = _uncompiled()
        after(optimizer)
