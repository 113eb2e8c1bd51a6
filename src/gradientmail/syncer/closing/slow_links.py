"""Keeps rounds open for learners whose links are too slow for the usual grace.

A learner that misses a round because of its link still writes the snapshot's record, as a notice.
The closer finds it, and names the learner in its commit as ``awaited``. The next round then waits
for that learner, for ``timing.STRETCH`` gaps at most. The other learners train on meanwhile.
"""

from gradientmail.syncer import timing
from gradientmail.syncer.closing.collecting import Collector
from gradientmail.syncer.context import Context


def awaited(node: Context, collector: Collector) -> tuple[str, ...]:
    """The learners that the round after the collector's waits for."""
    late = node.watch.snapshots.take_late()
    if not node.run.awaits_slow_links:
        return ()
    pace = node.pacing.pace()
    slow = {
        learner
        for learner, record in collector.accepted.items()
        if timing.is_link_slow(pace, upload=record.upload_seconds, step=record.step_seconds)
    }
    return tuple(sorted((slow | late) & node.watch.roster.live))
