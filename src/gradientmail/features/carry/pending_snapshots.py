"""Finds the parameters at which a node's unmerged steps began: their *origin*.

A node trains on after a snapshot. When it loads the commit, it keeps the fraction ``carry`` of the
change in its parameters since the origin.
"""

from gradientmail.backend.base import Stage
from gradientmail.core.exchange.records import Participant, RoundRecord
from gradientmail.core.learner.shared_state import Origin, Outgoing, SharedState
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.node.run import Run


class PendingSnapshots:
    """Holds each uploaded snapshot's parameters until its commit arrives.

    The node needs them to compute its progress since the snapshot, of which it keeps the fraction
    ``carry``. Used on the background thread.
    """

    def __init__(
        self,
        run: Run,
        shared_state: SharedState,
        commit_log: CommitLog,
        learner: str,
        carry: float | None,
    ) -> None:
        self._fragments = len(run.fragments)
        self._shared_state = shared_state
        self._commit_log = commit_log
        self._learner = learner
        self.holds_snapshots = run.carries(carry)
        self._sent: dict[int, Outgoing] = {}
        """By fragment, this learner's newest snapshot."""

    def hold(self, outgoing: Outgoing) -> None:
        """Hold a snapshot that a commit may merge."""
        if self.holds_snapshots:
            self._sent[outgoing.fragment] = outgoing

    def release_used(self) -> None:
        """Release the snapshots whose anchor the learner has replaced."""
        anchors = self._shared_state.anchors
        self._sent = {
            fragment: snapshot
            for fragment, snapshot in self._sent.items()
            if snapshot.anchor is anchors[fragment]
        }

    def clear(self) -> None:
        """Release all snapshots."""
        self._sent.clear()

    def stage(self, record: RoundRecord, stage: Stage) -> Origin | None:
        """Find the origin for a commit and stage it for the model. Runs on a worker thread.

        Returns None if the unmerged steps are to be dropped. That happens if ``carry`` is 0, or if
        a commit since the anchor may have merged a snapshot that this node no longer has. Carried
        steps could then count twice.
        """
        if not self.holds_snapshots:
            return None
        anchor = self._shared_state.anchors[record.fragment]
        sent = self._sent.get(record.fragment)
        for commit in (*self._between(anchor.number, record), record):
            if commit is None:
                return None
            own_part = commit.part_of(self._learner)
            if own_part is None:
                continue
            if sent is None or sent.anchor is not anchor:
                return None
            # A snapshot may be left from before a restart. A checkpoint may hold the same steps.
            if _is_of_other_process(own_part, sent) and not self._shared_state.counts.resumed_at:
                continue
            if (sent.round, sent.local_step) != (commit.round, own_part.local_step):
                return None
            return Origin(anchor, stage(sent.copy.arrays), own_part.steps, own_part.tokens)
        return Origin(anchor, stage(anchor.arrays), steps=0, tokens=0)

    def merged_steps(self, record: RoundRecord) -> int:
        """The learner's steps in the known commits between its anchor and ``record``."""
        anchor = self._shared_state.anchors[record.fragment]
        commits = self._between(anchor.number, record)
        parts = [commit.part_of(self._learner) for commit in commits if commit]
        return sum(part.merged_steps for part in parts if part)

    def _between(self, version: int, record: RoundRecord) -> list[RoundRecord | None]:
        """The fragment's commits after ``version`` and before ``record``; None if forgotten."""
        fragments = self._fragments
        skipped = range(version * fragments + record.fragment, record.round, fragments)
        return list(map(self._commit_log.history.get, skipped))


def _is_of_other_process(part: Participant, sent: Outgoing) -> bool:
    """Whether ``part`` is known to come from another process than the snapshot ``sent``."""
    return bool(part.counter and sent.counter and part.counter[0] != sent.counter[0])
