"""Reports the failures of a node's background tasks, and spaces their retries."""

from collections.abc import Callable

from gradientmail.events import Event, TaskFailed
from gradientmail.events.reporting import in_words, is_due

QUICK_TRIES = 3
"""A task is retried this many times before its pauses grow."""
LONGEST_SECONDS = 30.0


class Failures:
    """Counts each background task's consecutive failures, to limit warnings and back off retries.

    It emits ``TaskFailed`` for the first, the second, the fourth and so on, and for any error of
    another class. Used on the background thread.
    """

    def __init__(self, emit: Callable[[Event], None]) -> None:
        self._emit = emit
        self._streaks: dict[str, tuple[int, type | None]] = {}
        """By task, its failures in a row, and the class of the last error."""

    def failed(self, task: str, error: Exception, round_number: int | None = None) -> None:
        """Count a failure; ``round_number`` is the round, if any."""
        count, kind = self._streaks.get(task, (0, None))
        self._streaks[task] = count + 1, type(error)
        if is_due(count + 1) or type(error) is not kind:
            event = TaskFailed(
                task=task, error=in_words(error), round=round_number, times=count + 1
            )
            self._emit(event)

    def worked(self, task: str) -> None:
        """The task has succeeded: the next failure counts as the first."""
        self._streaks.pop(task, None)

    def pause(self, task: str, first: float) -> float:
        """Seconds until the next attempt: ``first``, then doubling up to ``LONGEST_SECONDS``."""
        count, _ = self._streaks.get(task, (0, None))
        doublings = max(count - QUICK_TRIES, 0)
        return max(min(first * 2 ** min(doublings, 30), LONGEST_SECONDS), first)
