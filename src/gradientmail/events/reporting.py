"""Emits events to a session's callbacks, and writes them to the log."""

import logging
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import NamedTuple

from gradientmail.events.base import Callback, Event, OfLearner, counted
from gradientmail.events.lifecycle import (
    Closed,
    Closing,
    Joined,
    LearnerAppeared,
    LearnerLeft,
    MomentumShortened,
    RateScaled,
    RunCreated,
    StopRequested,
    TrainingProgress,
    WaitingForCreator,
)
from gradientmail.events.loops import StepsSlowed, StoppedEarly, WaitingForOtherData
from gradientmail.events.outages import Outage, OutageEnded, OutageFilter
from gradientmail.events.problems import StoreAvailable, TrainsAlone
from gradientmail.events.resources import Downloading, QuotaFound, Uploading
from gradientmail.events.terminal import write_line
from gradientmail.utils.daemon_calls import is_main_thread

logger = logging.getLogger("gradientmail")

QUIET_SECONDS = 300.0
"""A repeated warning is suppressed for at most this many seconds after it was last logged."""
TOPICS = ("learner", "task", "reason", "advice")
"""A warning repeats an earlier one if they agree in their class and in these fields."""
SHOWN = (
    RunCreated,
    Joined,
    LearnerAppeared,
    LearnerLeft,
    TrainingProgress,
    MomentumShortened,
    RateScaled,
    StopRequested,
    StoreAvailable,
    OutageEnded,
    TrainsAlone,
    Closed,
    WaitingForCreator,
    Uploading,
    Downloading,
    QuotaFound,
    Closing,
    StoppedEarly,
    StepsSlowed,
    WaitingForOtherData,
)
"""The events that are printed, in addition to warnings, if the program has not set up logging."""
STORY = logging.INFO + 5
"""The level of the ``SHOWN`` events on the terminal: above INFO and below WARNING."""


@dataclass(slots=True)
class _Terminal:
    level: int | None = None
    """The lowest level that is printed in place of logging; None leaves that to the program."""


_terminal = _Terminal()


def print_from(level: int) -> None:
    """Print the lines from ``level`` up, whatever logging the program has set up for all loggers.

    A program that has given the logger ``gradientmail`` a handler of its own keeps its logging.
    """
    if not logger.handlers:
        _terminal.level = level
        logger.setLevel(level)
        logger.disabled = False  # ``logging.config`` disables the loggers that it does not name


def is_printing() -> bool:
    """Whether ``log_events`` prints the main events itself, unless it was asked for fewer."""
    return _terminal.level is not None or _is_logging_untouched()


def inform(line: str) -> None:
    """Show ``line`` wherever the main events appear: on the terminal, or in the program's log."""
    if _is_logging_untouched():
        write_line(line)
    else:
        logger.log(logging.INFO if _terminal.level is None else STORY, "%s", line)


def log_events(event: Event) -> None:
    """Log the event's message to the logger ``gradientmail``, at the event's level.

    As a session's callback, it logs a repeated warning or error at growing intervals. If the
    program has not set up logging, it also prints the main events to standard error: nodes joining
    and leaving, the run's progress, and long waits. A session without this callback logs only
    warnings and errors.
    """
    EventLog()(event)


@dataclass(slots=True)
class _Delivery:
    """An event on its way through the callbacks, which may pass it on to further ones."""

    event: Event
    is_logged: bool = False


_delivery = ContextVar[_Delivery | None]("delivery", default=None)


def claim_log_line(event: Event) -> bool:
    """In a callback: keep others from logging ``event``. Returns False if one already has."""
    delivery = _delivery.get()
    if delivery is None or delivery.event is not event:
        return True
    was_logged = delivery.is_logged
    delivery.is_logged = True
    return not was_logged


class _Repeats(NamedTuple):
    """How often a topic has occurred, and which occurrence was logged last."""

    seen: int = 0
    logged: int = 0
    logged_at: float = 0.0


class EventLog:
    """Logs events. If a warning repeats, it logs the first, second, fourth, … occurrence."""

    def __init__(self, now: Callable[[], float] = time.monotonic, least: int = 0) -> None:
        """Events below the level ``least`` are left out."""
        self._now = now
        self._least = least
        self._repeats: dict[object, _Repeats] = {}
        self._outages = OutageFilter(now)
        self._has_omitted_outage = False

    def __call__(self, event: Event) -> None:
        """Log ``event``, unless it is a suppressed repeat or another event's line includes it."""
        if claim_log_line(event):
            for passed in self._outages.passed(event):
                self._log(passed)

    def _note_for(self, event: Event) -> str | None:
        """Return a suffix for the event's log line, or None to omit the line."""
        if isinstance(event, OutageEnded):
            return None if self._has_omitted_outage else ""
        if event.level < self._least or (isinstance(event, OfLearner) and event.is_in_another):
            return None
        note = ""
        is_spaced = isinstance(event, Outage) and event.seconds > 0
        if event.level >= logging.WARNING and not is_spaced:
            topic = type(event), *(getattr(event, name, None) for name in TOPICS)
            note = self.admit(topic)
        if isinstance(event, Outage):
            self._has_omitted_outage = note is None
        return note

    def _log(self, event: Event) -> None:
        note = self._note_for(event)
        if note is None:
            return
        # A failed job may leave at the program's exit, and its error must stay the last line.
        is_abrupt = isinstance(event, Closed) and not event.clean and event.reason == "incomplete"
        is_shown = isinstance(event, SHOWN) and not is_abrupt
        if _terminal.level is not None:
            if (STORY if is_shown else event.level) >= _terminal.level:
                text = str(event) if _terminal.level <= logging.INFO else _brief(event)
                write_line(text + note)
            return
        if is_shown and _is_logging_untouched():
            write_line(_brief(event))
        logger.log(event.level, "%s" + note, event)  # noqa: G003 - the event stays the argument

    def admit(self, topic: object) -> str | None:
        """Count an occurrence. Return a suffix for its log line, or None to omit the line."""
        before = self._repeats.get(topic, _Repeats())
        seen = before.seen + 1
        if not is_due(seen) and self._now() - before.logged_at < QUIET_SECONDS:
            self._repeats[topic] = before._replace(seen=seen)
            return None
        self._repeats[topic] = _Repeats(seen, logged=seen, logged_at=self._now())
        omitted = before.seen - before.logged
        return f" ({counted(omitted, 'similar line')} omitted)" if omitted else ""


def _brief(event: Event) -> str:
    """Return the event's message without the details that only ``-v`` and the log show."""
    if isinstance(event, Closed):
        speedup = ""
        if event.speedup and event.speedup.is_reliable:
            speedup = f"; speedup in steps {event.speedup.factor:.2f}"
        reason = "" if event.reason == "finished" else event.reason
        return f"{replace(event, reason=reason, samples_per_second=None, speedup=None)}{speedup}"
    return event.summary if isinstance(event, TrainingProgress) else str(event)


def _is_logging_untouched() -> bool:
    """Whether the program has neither given our lines a destination nor chosen their level."""
    return (
        logger.level == logging.NOTSET
        and logger.getEffectiveLevel() == logging.WARNING
        and logger.manager.disable == logging.NOTSET
        and not logger.disabled
        and not logger.hasHandlers()
    )


def _log_or_print(record: logging.LogRecord) -> bool:
    """Whether a record goes on to the program's handlers. If not, print it like the other lines."""
    if _terminal.level is None and logger.hasHandlers():
        return True
    write_line(logging.Formatter().format(record))
    return False


logger.addFilter(_log_or_print)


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
"""A callback counts as blocked if it has not returned after this many seconds."""


class EventEmitter:
    """Calls the callbacks. If one raises, the error is logged and the others still run.

    It then logs a warning or an error that no callback has logged, unless ``logs`` is False.
    """

    def __init__(self, callbacks: tuple[Callback, ...], *, logs: bool = True) -> None:
        self._log = EventLog()
        self._callbacks = [
            self._log if callback is log_events else callback for callback in callbacks
        ]
        if logs and self._log not in self._callbacks:
            self._callbacks.append(EventLog(least=logging.WARNING))
        self._running: set[object] = set()
        """A token for each call under way, on any thread."""

    def __call__(self, event: Event) -> None:
        """Hand ``event`` to every callback, in order."""
        token = object()
        self._running.add(token)
        outer = _delivery.get()
        try:
            if outer is None or outer.event is not event:
                _delivery.set(_Delivery(event))
            self._call(event)
        finally:
            _delivery.set(outer)
            self._running.discard(token)

    def unless_blocked(self, *events: Event) -> None:
        """Announce ``events``, unless a callback is stuck in an earlier call and would block."""
        earlier = set(self._running)
        deadline = time.monotonic() + BLOCKED_SECONDS
        while earlier & self._running and time.monotonic() < deadline:
            time.sleep(0.01)
        if earlier & self._running:
            return
        for event in events:
            self(event)

    def _call(self, event: Event) -> None:
        for callback in self._callbacks:
            try:
                callback(event)
            except BaseException as error:  # even SystemExit would only end the loop's thread
                if is_main_thread() and not isinstance(error, Exception):
                    raise
                note = self._log.admit((id(callback), type(error)))
                if note is not None:
                    with suppress(Exception):  # the log itself may be what fails
                        logger.exception("the callback %r failed on %r%s", callback, event, note)


def in_words(error: BaseException) -> str:
    """Format an error like the last line of a traceback."""
    return f"{type(error).__name__}: {error}" if str(error) else repr(error)


def shown_address(store: object) -> str:
    """Return a store's address for messages; empty if its class does not describe itself."""
    text = str(store)
    return "" if text == object.__repr__(store) else text


def is_due(count: int, first: int = 1) -> bool:
    """Whether to report now: True if ``count`` is ``first`` times a power of two."""
    multiple, rest = divmod(count, first)
    return rest == 0 and multiple > 0 and multiple.bit_count() == 1
