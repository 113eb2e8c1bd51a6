"""Catches SIGHUP and the ``stop_on`` signals for open sessions, then restores their handlers."""

import os
import signal
import threading
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Any

from gradientmail.utils import child_processes

type Listener = Callable[[int], None]

_listeners: dict[Listener, frozenset[int]] = {}
_earlier: dict[int, Any] = {}
"""Maps each signal to the handler that it had before ``listen``."""
_caught: dict[Listener, int] = {}
"""The first signal that each listener has received."""
_before_hangup: dict[Listener, Callable[[], None]] = {}
"""The functions that run before SIGHUP ends the process."""


def checked(stop_on: Iterable[int]) -> frozenset[int]:
    """Return the signals of ``stop_on``, without SIGHUP under ``nohup``.

    Raises ``TypeError`` or ``ValueError`` unless this thread can catch them.
    """
    try:
        numbers = frozenset(map(signal.Signals, stop_on))
    except (TypeError, ValueError):
        raise TypeError(
            f"stop_on must hold signals, as in stop_on=(signal.SIGTERM,), not {stop_on!r}"
        ) from None
    for number in numbers:
        if number.name in ("SIGKILL", "SIGSTOP"):
            raise ValueError(f"stop_on holds {number.name}, which no process can catch")
    if numbers and threading.current_thread() is not threading.main_thread():
        raise ValueError("stop_on needs the main thread: Python catches signals only there")
    return frozenset(number for number in numbers if not _is_ignored_hangup(number))


def _is_ignored_hangup(number: signal.Signals) -> bool:
    return number.name == "SIGHUP" and signal.getsignal(number) == signal.SIG_IGN


def listen(listener: Listener, numbers: frozenset[int]) -> None:
    """Pass these signals to ``listener``, which may only set flags."""
    _listeners[listener] = numbers
    child_processes.shield(listener, numbers)
    for number in numbers:
        _take(number)


def before_hangup(listener: Listener, call: Callable[[], None]) -> None:
    """Until ``forget(listener)``, run ``call`` before SIGHUP ends the process.

    It does nothing if the program handles or ignores that signal, or off the main thread.
    """
    handler = signal.getsignal(signal.SIGHUP)
    if handler is _catch:
        handler = _earlier[signal.SIGHUP]
    if handler == signal.SIG_DFL and threading.current_thread() is threading.main_thread():
        _before_hangup[listener] = call
        _take(signal.SIGHUP)


def _take(number: int) -> None:
    earlier = signal.signal(number, _catch)
    if earlier is not _catch:
        _earlier[number] = signal.SIG_DFL if earlier is None else earlier


def caught(numbers: Container[int]) -> int:
    """Return the signal among ``numbers`` that a present listener has received, or 0."""
    return next((number for number in _caught.copy().values() if number in numbers), 0)


def forget(listener: Listener) -> None:
    """Give back the signals that nobody else listens to, unless the program has taken them."""
    child_processes.release(listener)
    _give_back(listener)


def _give_back(listener: Listener) -> None:
    _caught.pop(listener, None)
    numbers = set(_listeners.pop(listener, ()))
    if _before_hangup.pop(listener, None):
        numbers.add(signal.SIGHUP)
    for number in numbers:
        is_wanted = _listening_to(number) or (number == signal.SIGHUP and _before_hangup)
        if not is_wanted and signal.getsignal(number) is _catch:
            with suppress(ValueError):  # not on the main thread: ``_catch`` will do it
                signal.signal(number, _earlier[number])


def _listening_to(number: int) -> list[Listener]:
    return [listener for listener, numbers in _listeners.copy().items() if number in numbers]


def _catch(number: int, _frame: object) -> None:
    listeners = _listening_to(number)
    for listener in listeners:
        _caught.setdefault(listener, number)
        listener(number)
    # A program that has since set its own handler for SIGHUP decides whether that signal ends it.
    if listeners or (number == signal.SIGHUP and signal.getsignal(number) is not _catch):
        return
    try:
        if number == signal.SIGHUP:
            for call in tuple(_before_hangup.values()):
                call()
    finally:
        signal.signal(number, _earlier[number])
        signal.raise_signal(number)


def _forget_all() -> None:
    """A forked child has no session, and ``terminate`` must still end it."""
    for listener in tuple(_listeners):
        _give_back(listener)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_all)
