"""What costs a run much of its nodes' gain, as ``status``, ``report`` and ``doctor`` report it.

Each finding must agree with the speedup that is shown beside it. No remedy blames the connection,
since these figures do not measure that: the limit of the sync interval names a slow link.
"""

from collections.abc import Iterator

from gradientmail.events.base import counted
from gradientmail.events.speedup import MOST_DROPPED, Speedup

AMPLE_INTERVALS = 10
"""Four nodes reach a loss 3.7, 3.1, 2.4 and 1.5 times as fast in 10, 4, 2 and 1 sync intervals."""
MOST_WAITING = 0.25


def few_intervals(intervals: float, nodes: int) -> Iterator[str]:
    """Yield advice for a job with fewer sync intervals than nodes. Two nodes still beat one."""
    count = max(round(intervals), 1)
    if nodes > 2 and count < min(nodes, AMPLE_INTERVALS):
        yield (
            f"With only {counted(count, 'sync interval')} for {nodes} nodes, the model may be "
            "worse than one machine's after as many steps. For a better model, train longer or on "
            "fewer nodes"
        )


def conditions_of(speedup: Speedup | None) -> Iterator[str]:
    """Describe each condition that a run's measurements show, with its remedy."""
    if speedup is None:
        return
    if speedup.job_intervals is not None:
        yield from few_intervals(speedup.job_intervals, speedup.nodes)
    if round(speedup.dropped, 2) > MOST_DROPPED:
        yield (
            f"{speedup.dropped:.0%} of the steps reach no commit, although the speedup in steps "
            "counts them. A longer sync interval (sync_every) lowers that share"
        )
    # In a run's first minutes, joining outweighs everything else.
    is_slow = speedup.is_reliable and speedup.factor < (1 - MOST_WAITING) * speedup.nodes
    if is_slow and speedup.waiting > MOST_WAITING:
        yield (
            f"The nodes spend {speedup.waiting:.0%} of their time joining, syncing and leaving. "
            "A longer job or sync interval (sync_every) lowers that share"
        )
