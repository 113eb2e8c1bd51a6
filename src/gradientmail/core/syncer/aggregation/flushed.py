"""Finds the live nodes that have flushed, so that a round does not wait for their snapshots."""

from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.syncer.polling.run_poller import RunPoller

FLUSHED_ROUNDS = 16
"""After a live learner has flushed, at least this many rounds do not wait for it. At the end of a
job, the other learners need that long to train on the data that they have claimed."""


class FlushedLearners:
    """Remembers whose final snapshots the recent rounds have merged.

    Such a node keeps its lease until its other fragments are committed too, but has nothing more to
    send for this one. Used by the aggregator, on the background thread.
    """

    def __init__(self, poller: RunPoller) -> None:
        self._poller = poller
        self._recent: dict[int, RoundRecord] = {}
        """Records by round. With few fragments, they go back further than the commit log's."""
        self._have_left = set[str]()
        """The learners that have left after a flush. If one is live again, it was restarted."""

    def before(self, round_number: int, fragment: int) -> set[str]:
        """Return the learners whose last steps the fragment already holds before this round."""
        roster = self._poller.roster
        history = self._poller.commit_log.history
        oldest = round_number - FLUSHED_ROUNDS
        kept = {number: record for number, record in self._recent.items() if number >= oldest}
        self._recent = kept | history

        flushed = set[str]()
        for number, record in sorted(self._recent.items()):
            finals = {part.learner for part in record.participants if part.final}
            if record.fragment == fragment:
                # An old record says nothing about a process that has taken the name since.
                flushed |= finals if number in history else finals - self._have_left
            # An ordinary snapshot, of any fragment, shows that its node trains again.
            flushed -= {part.learner for part in record.participants} - finals
        self._have_left |= (flushed - roster.live) | roster.restarted()
        return flushed
