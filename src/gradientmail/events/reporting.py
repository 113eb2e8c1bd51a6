"""How events reach callbacks and the log, and how repeated failures are reported."""

import logging
import re
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from gradientmail.events.base import Callback, Event, OfLearner, counted
from gradientmail.events.problems import ParametersStayLocal, TaskFailed
from gradientmail.runtime.daemon_calls import is_main_thread
from gradientmail.runtime.exiting import until_exit, was_interrupted
from gradientmail.runtime.log_locks import log_when_free
from gradientmail.runtime.signals import ignoring, is_from_signal

logger = logging.getLogger("gradientmail")

QUIET_SECONDS = 300.0
"""A repeated warning is suppressed for at most this many seconds after it was last logged."""
QUICK_TRIES = 3
"""A task that moves payloads is retried this many times before its pauses grow."""
LONGEST_SECONDS = 30.0
"""The pause between a task's attempts grows up to this many seconds."""
_DETAILS = re.compile(r"\([^()]*\)|(?<!\S)\S*\d\S*")
"""The parts of a sentence that vary between repetitions: parentheses, and words with digits."""
_VARYING = re.compile(r"'[^']*'|(?<![\w+/=-])(?=[\w+/=-]*\d)[\w+/=-]{12,}")
"""The keys, paths and request ids that an error names. They vary between the tries of a task."""


def log_events(event: Event) -> None:
    """Log the event as a sentence to the logger ``gradientmail``, at its class's level.

    As a session's callback, it logs a repeated warning or error at growing intervals.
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
        topic = None
        if event.level >= logging.WARNING and not isinstance(event, ParametersStayLocal):
            topic = getattr(event, "learner", ""), _DETAILS.sub("", str(event))
        if (note := "" if topic is None else self.admit(topic)) is not None:
            log_when_free(logger, event.level, "%s" + note, event)  # the event stays the argument

    def admit(self, topic: object) -> str | None:
        """Count an occurrence. Return a suffix for its log line, or None to omit the line."""
        count, logged, at = self._counts.get(topic, (0, 0, 0.0))
        if not is_due(count + 1) and self._now() - at < QUIET_SECONDS:
            self._counts[topic] = count + 1, logged, at
            return None
        self._counts[topic] = count + 1, count + 1, self._now()
        return f" ({counted(count - logged, 'similar line')} omitted)" if count > logged else ""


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


class Announcer:
    """Calls the callbacks. If one raises, the error is logged and the others still run."""

    def __init__(self, callbacks: tuple[Callback, ...]) -> None:
        self._log = EventLog()
        self._callbacks = [self._log if one is log_events else one for one in callbacks]
        self.detour: Callable[[Callable[[], None]], None] | None = None
        """If set, this function takes over events announced on the main thread.

        It runs their callbacks on another thread.
        """
        self.running: list[Event] = []
        """The events whose callbacks have not returned yet."""

    def __call__(self, event: Event) -> None:
        """Hand ``event`` to every callback, in order."""
        if self.detour is not None and is_main_thread():
            self.detour(partial(self._deliver, event))
            return
        self.running.append(event)
        try:
            self._deliver(event)
        finally:
            self.running.remove(event)

    def _deliver(self, event: Event) -> None:
        for callback in self._callbacks:
            try:
                if is_main_thread():
                    callback(event)
                elif not was_interrupted():
                    until_exit(partial(callback, event))
            except BaseException as error:  # even SystemExit would only end the loop's thread
                if is_main_thread() and (
                    isinstance(error, KeyboardInterrupt) or is_from_signal(error)
                ):
                    raise
                if was_interrupted():
                    return
                if (note := self._log.admit((id(callback), type(error)))) is not None:
                    with ignoring(Exception, SystemExit):  # the log itself may be what fails
                        logger.exception("the callback %r failed on %r%s", callback, event, note)


def in_words(error: BaseException) -> str:
    """Format an error like the last line of a traceback."""
    try:
        return f"{type(error).__name__}: {error}" if str(error) else repr(error)
    except Exception:  # a user's class may have a faulty ``__str__``
        return type(error).__name__


def means_exit(error: Exception) -> bool:
    """Whether the error only means that the interpreter is exiting and starts no more threads.

    Python 3.13 raises the subclass ``PythonFinalizationError``, with the same message.
    """
    return isinstance(error, RuntimeError) and "interpreter shutdown" in str(error)


def called(store: object) -> str:
    """The ``repr`` of a store; empty if it has no ``__repr__`` of its own, or that one fails."""
    if type(store).__repr__ is object.__repr__:
        return ""
    try:
        return repr(store)
    except Exception:
        return ""


def is_due(count: int, first: int = 1) -> bool:
    """Whether to report now: True if ``count`` is ``first`` times a power of two."""
    turns, rest = divmod(count, first)
    return rest == 0 and turns > 0 and turns & (turns - 1) == 0


class Failures:
    """Counts consecutive failures per task, for one part of a node.

    It reports the first failure, the second, the fourth, and so on. It also reports any failure
    whose error differs from the previous one in more than names and ids. Used on the loop's thread.
    """

    def __init__(self, announce: Callable[[Event], None]) -> None:
        self._announce = announce
        self._streaks: dict[str, tuple[int, str]] = {}  # by task: the count, the last error

    async def attempt(
        self, task: str, work: Callable[[], Awaitable[object]], number: int | None = None
    ) -> bool:
        """Run ``work`` once, count its failure or success, and return whether it succeeded."""
        try:
            await work()
        except Exception as error:
            self.failed(task, error, number)
            return False
        self.worked(task)
        return True

    def failed(self, task: str, error: Exception, number: int | None = None) -> None:
        """Count a failure, and report it if that is due; ``number`` is the round, if any."""
        if means_exit(error):
            return
        count, previous = self._streaks.get(task, (0, ""))
        count, message = count + 1, in_words(error)
        self._streaks[task] = count, message
        if is_due(count) or _VARYING.sub("", message) != _VARYING.sub("", previous):
            self._announce(TaskFailed(task=task, error=message, round=number, times=count))

    def pause(self, task: str, first: float) -> float:
        """Seconds to wait before retrying a failed task whose attempts move whole payloads.

        The first ``QUICK_TRIES`` pauses are ``first``. Later ones double to ``LONGEST_SECONDS``.
        """
        doublings = max(self._streaks.get(task, (0, ""))[0] - QUICK_TRIES, 0)
        return max(min(first * 2 ** min(doublings, 30), LONGEST_SECONDS), first)

    def is_failing(self, task: str) -> bool:
        """Whether the task's last attempt failed."""
        return task in self._streaks

    def worked(self, task: str) -> None:
        """The task has succeeded: the next failure counts as the first."""
        self._streaks.pop(task, None)
