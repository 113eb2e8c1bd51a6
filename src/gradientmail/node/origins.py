"""Finds the origin of a learner's unmerged steps: the parameters at which they began.

With ``carry``, the learner keeps a share of its movement since the origin when a commit arrives.
"""

from collections.abc import Sequence

from gradientmail.backend.base import Parameters
from gradientmail.context import Context
from gradientmail.exchange.records import RoundRecord
from gradientmail.handoff import Origin, Outgoing, Version


class Origins:
    """Keeps each uploaded snapshot until its commit arrives. Used on the loop's thread."""

    def __init__(
        self, node: Context, parameters: Parameters, anchors: Sequence[Version], carry: float
    ) -> None:
        """The learner owns ``anchors`` and keeps it current. With ``carry=0`` nothing is kept."""
        self._node = node
        self._parameters = parameters
        self._anchors = anchors
        self._carry = carry
        self._sent: dict[int, Outgoing] = {}
        """By fragment, this learner's newest snapshot."""

    def keep(self, outgoing: Outgoing) -> None:
        """Keep a snapshot that a commit may merge."""
        if self._carry:
            self._sent[outgoing.fragment] = outgoing

    def release_used(self) -> None:
        """Release the snapshots whose anchor the learner has replaced."""
        for fragment in tuple(self._sent):
            if self._anchors and self._sent[fragment].anchor is not self._anchors[fragment]:
                del self._sent[fragment]

    def clear(self) -> None:
        """Release all snapshots and anchors."""
        self._sent.clear()
        self._anchors = ()

    def stage(self, record: RoundRecord, *, is_flushing: bool = False) -> Origin | None:
        """Find the origin for a commit and stage it for the model. Runs on a worker thread.

        Returns None if the unmerged steps are to be dropped. That happens in three cases:

        * ``carry`` is 0.
        * A commit since the anchor may have merged a snapshot that this node no longer has. Carried
          steps could then count twice.
        * The warmup has shortened the round. The model then trains better without these steps
          (docs/quality.md). A flush keeps them, since no training follows.
        """
        steps = max((one.steps for one in record.participants), default=0)
        is_short = not is_flushing and self._node.run.schedule.is_short(record.round, steps)
        if not self._carry or is_short:
            return None
        p, history = record.fragment, self._node.watch.progress.history
        anchor, sent = self._anchors[p], self._sent.get(p)
        fragments = len(self._node.run.fragments)
        for number in range(anchor.number * fragments + p, record.round + 1, fragments):
            commit = record if number == record.round else history.get(number)
            if commit is None:
                return None
            learner = self._node.learner
            mine = next((one for one in commit.participants if one.learner == learner), None)
            if mine is None:
                continue
            if sent is None or sent.anchor is not anchor:
                return None
            if (sent.round, sent.local_step) != (number, mine.local_step):
                return None
            staged = self._parameters.stage(sent.blank.arrays)
            return Origin(anchor, staged, mine.steps, mine.tokens)
        return Origin(anchor, self._parameters.stage(anchor.arrays), steps=0, tokens=0)

    def merged_steps(self, record: RoundRecord) -> int:
        """The learner's steps in the known commits between its anchor and ``record``."""
        p, history = record.fragment, self._node.watch.progress.history
        fragments = len(self._node.run.fragments)
        skipped = range(self._anchors[p].number * fragments + p, record.round, fragments)
        commits = filter(None, map(history.get, skipped))
        learner = self._node.learner
        return sum(one.steps for c in commits for one in c.participants if one.learner == learner)
