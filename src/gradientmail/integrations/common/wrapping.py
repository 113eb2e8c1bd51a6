"""Wraps a method of one object for the duration of a ``fit`` call."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, update_wrapper
from typing import Any

type Method = Callable[..., Any]


class _Wrapped(partial[Any]):
    """A wrapper bound to the method that it replaces. It pickles as that method alone."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as the unwrapped method, for example for a spawned worker."""
        return partial, self.args


def wrap(owner: object, name: str, wrapper: Method, undo: ExitStack) -> None:
    """Until ``undo`` closes, let ``owner.name(...)`` call ``wrapper(method, ...)``."""
    method = getattr(owner, name)
    if name in vars(owner):
        undo.callback(setattr, owner, name, method)
    else:
        undo.callback(vars(owner).pop, name, None)
    setattr(owner, name, update_wrapper(_Wrapped(wrapper, method), method))


def mute(owner: object, name: str, undo: ExitStack) -> None:
    """Until ``undo`` closes, let ``owner.name(...)`` do nothing."""
    wrap(owner, name, _nothing, undo)


def _nothing(*_: object, **__: object) -> None:
    pass
