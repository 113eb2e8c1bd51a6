"""Lets a node recover from parameters that are not finite, and ends it if they keep coming back.

The node has restored its parameters from the last commits by then: see ``Aligner.repair``.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from gradientmail.events import Callback, Event, ParametersNotFinite

MOST_RECOVERIES = 3
"""A node fails at the next NaN after this many recoveries, if none of its steps were merged."""


def on_nan(reset: Callable[[], object]) -> Callback:
    """Return a callback that calls ``reset`` after each NaN. Every rank gets that event."""

    def callback(event: Event) -> None:
        if isinstance(event, ParametersNotFinite):
            reset()

    return callback


class NanCounter:
    """Passes on the events from inside ``step``, and calls ``give_up`` if recovery is futile."""

    def __init__(
        self,
        emit: Callback,
        *,
        reset: Callable[[], bool],
        merged_steps: Callable[[], int],
        give_up: Callable[[], None],
    ) -> None:
        """``reset`` resets the optimizers, and returns whether the session knows any."""
        self._emit = emit
        self._reset = reset
        self._merged_steps = merged_steps
        self._give_up = give_up
        self._merged = 0
        self._recoveries = 0

    def __call__(self, event: Event) -> None:
        """Emit ``event``, and count it if it reports a NaN."""
        if isinstance(event, ParametersNotFinite):
            with suppress(Exception):  # the event then tells the user to do it
                event = replace(event, resets_state=self._reset())
            merged = self._merged_steps()
            self._recoveries = 1 if merged > self._merged else self._recoveries + 1
            self._merged = merged
        self._emit(event)
        if self._recoveries > MOST_RECOVERIES:
            self._give_up()
