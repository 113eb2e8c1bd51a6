"""How events reach callbacks and the log."""

import logging
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

from gradientmail.events.base import Callback, Event, OfLearner, counted
from gradientmail.events.lifecycle import (
    Closed,
    Closing,
    Joined,
    LearnerAppeared,
    RunCreated,
    WaitingForCreator,
)
from gradientmail.events.resources import Downloading, Uploading
from gradientmail.runtime.daemon_calls import is_main_thread

logger = logging.getLogger("gradientmail")

QUIET_SECONDS = 300.0
"""A repeated warning is suppressed for at most this many seconds after it was last logged."""
TOPICS = ("learner", "task", "reason", "advice")
"""A warning repeats an earlier one if they agree in their class and in these fields."""
SHOWN = (
    RunCreated,
    Joined,
    LearnerAppeared,
    Closed,
    WaitingForCreator,
    Uploading,
    Downloading,
    Closing,
)
"""The events that a program without logging shows, beside the warnings."""


def log_events(event: Event) -> None:
    """Log the event as a sentence to the logger ``gradientmail``, at its class's level.

    As a session's callback, it logs a repeated warning or error at growing intervals. If the
    program has set up no logging, it also says on standard error when nodes join, when this one
    leaves, and how far a long wait has come.
    """
    EventLog()(event)


class EventLog:
    """Logs events. If a warning repeats, it logs the first, second, fourth, … occurrence."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._counts: dict[object, tuple[int, int, float]] = {}
        """For each topic: its count so far, its count when last logged, and when that was."""

    def __call__(self, event: Event) -> None:
        """Log ``event``, unless it is a suppressed repeat or another event's line includes it."""
        if isinstance(event, OfLearner) and event.is_in_another:
            return
        if isinstance(event, SHOWN) and _is_logging_untouched():
            with suppress(AttributeError, OSError, ValueError):  # the stream is None, or closed
                sys.stderr.write(f"gradientmail: {event}\n")
        topic = type(event), *(getattr(event, name, None) for name in TOPICS)
        if (note := "" if event.level < logging.WARNING else self.admit(topic)) is not None:
            logger.log(event.level, "%s" + note, event)  # noqa: G003 - the event stays the argument

    def admit(self, topic: object) -> str | None:
        """Count an occurrence. Return a suffix for its log line, or None to omit the line."""
        count, logged, at = self._counts.get(topic, (0, 0, 0.0))
        if not is_due(count + 1) and self._now() - at < QUIET_SECONDS:
            self._counts[topic] = count + 1, logged, at
            return None
        self._counts[topic] = count + 1, count + 1, self._now()
        return f" ({counted(count - logged, 'similar line')} omitted)" if count > logged else ""


def _is_logging_untouched() -> bool:
    """Whether the program has neither given our lines a destination nor chosen their level."""
    levels = logger.level, logger.getEffectiveLevel(), logger.manager.disable
    has_defaults = levels == (logging.NOTSET, logging.WARNING, logging.NOTSET)
    return has_defaults and not (logger.disabled or logger.hasHandlers())


def checked(callbacks: Iterable[Callback]) -> tuple[Callback, ...]:
    """Return ``callbacks`` as a tuple. Raise a ``TypeError`` that names any non-callable."""
    try:
        found = tuple(callbacks)
    except TypeError:
        raise TypeError(f"callbacks must be an iterable of functions, not {callbacks!r}") from None
    for callback in found:
        if not callable(callback):
            raise TypeError(f"callbacks must be functions of one event, not {callback!r}")
    return found


BLOCKED_SECONDS = 0.2


class Announcer:
    """Calls the callbacks. If one raises, the error is logged and the others still run."""

    def __init__(self, callbacks: tuple[Callback, ...]) -> None:
        self._log = EventLog()
        self._callbacks = [self._log if one is log_events else one for one in callbacks]
        self._running: set[object] = set()
        """A token for each call under way, on any thread."""

    def __call__(self, event: Event) -> None:
        """Hand ``event`` to every callback, in order."""
        self._running.add(token := object())
        try:
            self._call(event)
        finally:
            self._running.discard(token)

    def unless_blocked(self, *events: Event) -> None:
        """Announce, unless a callback stays in an earlier call: it would block this thread too."""
        earlier, ends = set(self._running), time.monotonic() + BLOCKED_SECONDS
        while earlier & self._running and time.monotonic() < ends:
            time.sleep(0.01)
        for event in () if earlier & self._running else events:
            self(event)

    def _call(self, event: Event) -> None:
        for callback in self._callbacks:
            try:
                callback(event)
            except BaseException as error:  # even SystemExit would only end the loop's thread
                if is_main_thread() and not isinstance(error, Exception):
                    raise
                if (note := self._log.admit((id(callback), type(error)))) is not None:
                    with suppress(Exception):  # the log itself may be what fails
                        logger.exception("the callback %r failed on %r%s", callback, event, note)


def in_words(error: BaseException) -> str:
    """Format an error like the last line of a traceback."""
    return f"{type(error).__name__}: {error}" if str(error) else repr(error)


def called(store: object) -> str:
    """The ``repr`` of a store; empty if it has no ``__repr__`` of its own."""
    return "" if type(store).__repr__ is object.__repr__ else repr(store)


def is_due(count: int, first: int = 1) -> bool:
    """Whether to report now: True if ``count`` is ``first`` times a power of two."""
    turns, rest = divmod(count, first)
    return rest == 0 and turns > 0 and turns & (turns - 1) == 0
