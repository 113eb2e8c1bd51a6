"""Events that concern a whole process, and so reach the callbacks of all its sessions."""

import os

from gradientmail.events.base import Callback, Event
from gradientmail.events.reporting import EventEmitter, log_events

_callbacks: dict[int, tuple[Callback, ...]] = {}
"""By the ``id`` of each session that is joining or open, its callbacks."""


def subscribe(session: object, callbacks: tuple[Callback, ...]) -> None:
    """Pass the process's events to a session's ``callbacks``, until ``unsubscribe``."""
    _callbacks[id(session)] = callbacks


def unsubscribe(session: object) -> None:
    """Undo ``subscribe``, if it was called."""
    _callbacks.pop(id(session), None)


def announce_in_process(event: Event) -> None:
    """Call each subscribed callback once, on this thread. Without a session, log the event."""
    sessions = list(_callbacks.values()) or [(log_events,)]
    unique = {id(callback): callback for callbacks in sessions for callback in callbacks}
    EventEmitter(tuple(unique.values()))(event)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_callbacks.clear)
