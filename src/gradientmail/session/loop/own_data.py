"""Tracks the epochs of this node's data set, if nodes name different ones with ``deal="name"``.

Each data set is read for all the planned epochs, by the nodes that have it. So a node skips only
the batches of nodes with the same name, and the run is finished once every data set is.
"""

from collections.abc import Sequence

from gradientmail.node.learner.shared_state import LoopReport
from gradientmail.session.data.contents import digest

RESERVE = 0.03
"""The fraction of the run that is counted only at the end, since the reports lag a little."""


def name_in_records(name: str) -> str:
    """Return the short text that stands for a ``deal=`` name in the run's records."""
    return digest(name)[:16]


class OwnData:
    """How far the nodes that share this node's named data set have trained on it, from 0 to 1.

    It differs from the run's progress only if other nodes have named other data sets.
    """

    def __init__(self, name: str, reports: Sequence[LoopReport], run_share: float) -> None:
        """Continue where the data set was last reported, or else at the run's progress."""
        self.name = name_in_records(name)
        self.own = 0.0
        """The part of ``done`` that this process has trained."""
        self.is_one_of_several = any(self._is_other(report) for report in reports)
        same = [report for report in reports if report.state.data == self.name]
        self.done = run_share
        if same and self.is_one_of_several:
            self.done = max(report.state.done for report in same)
        self._counted = {report.learner: report.state.own for report in same}
        self._left_elsewhere = 0.0
        """The sum of what is left to do on the other data sets that have a live node."""
        self.update(reports, run_share)

    def add(self, share: float) -> None:
        """Count this node's own training."""
        self.own += share
        self.done += share

    def update(self, reports: Sequence[LoopReport], run_share: float) -> None:
        """Add the training that other nodes have reported."""
        others: dict[str, float] = {}
        for report in reports:
            state = report.state
            if self._is_other(report):
                self.is_one_of_several = True
                if report.is_live:
                    others[state.data] = max(others.get(state.data, 0.0), state.done)
            elif state.data == self.name and not report.is_own:
                if self.is_one_of_several:  # a node that restarts counts from 0 again
                    self.done += max(state.own - self._counted.get(report.learner, 0.0), 0.0)
                self._counted[report.learner] = state.own
        self._left_elsewhere = sum(max(1 - done, 0.0) for done in others.values())
        if not self.is_one_of_several:
            self.done = max(self.done, run_share)

    def share_of_run(self, share: float, run_share: float) -> float:
        """Convert a ``share`` of this data set's job, so that the run ends with the last one."""
        if not self.is_one_of_several:
            return share
        left = max(1 - self.done, share) + self._left_elsewhere
        return share * max(1 - RESERVE - run_share, 0) / left

    @property
    def is_last(self) -> bool:
        """Whether no live node has anything left to do on other data."""
        return self._left_elsewhere < RESERVE / 10

    def _is_other(self, report: LoopReport) -> bool:
        return report.state.data not in ("", self.name) and not report.is_own
