"""Starts the moving average of the time between steps.

Graces and timeouts are multiples of that average, and its first value has all the weight. But many
loops evaluate or compile right after their first step, so such a pause is left out. Later pauses
count: in a loop that alternates between rollouts and updates, they set the pace.
"""

DECAY = 0.1
"""Weight of the newest step in the moving average."""
EARLY_STEPS = 3
"""After this many steps of a session, a pause after the first one has been recognized."""
SETTLED_STEPS = 50
"""Before this step, the average in a checkpoint of 0.1.0 may consist mostly of that pause."""
PAUSE_STEPS, PAUSE_SECONDS = 10, 1.0
"""An interval is a pause if it is longer than this many steps, and than this many seconds."""
UNUSUAL_STEPS = 3
"""An interval of more than this many average steps may be the reason for missed rounds."""


def early_average(average: float, interval: float, *, steps: int, resumed_at: int) -> float:
    """Update ``average`` with the ``interval`` after the first ``steps`` steps of a session."""
    is_unsettled = resumed_at < SETTLED_STEPS
    if steps == 0:  # the interval is the startup plus a step: a far longer average is no step
        return 0.0 if is_unsettled and average > max(PAUSE_SECONDS, 2 * interval) else average
    if not average or (is_unsettled and _is_pause(average, interval)):
        return interval
    if steps == 1 and _is_pause(interval, average):  # the average is from a checkpoint
        return average
    return average + DECAY * (interval - average)


def _is_pause(interval: float, step_seconds: float) -> bool:
    return interval > max(PAUSE_SECONDS, PAUSE_STEPS * step_seconds)
