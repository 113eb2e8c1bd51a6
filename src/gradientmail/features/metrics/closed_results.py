"""Keeps a job's best model and final loss from a node that has joined after the job's end."""

from collections.abc import Sequence

from gradientmail.events.reporting import inform
from gradientmail.features.metrics.evaluations import Evaluation


class ClosedResults:
    """Decides whether a node's evaluations are stored. Used on the training thread.

    A node that finds its job ended may evaluate other examples, or with other code, than the nodes
    that have trained it.
    """

    def __init__(self, last_round: int | None) -> None:
        """``last_round`` is the job's, if that had ended when the node joined."""
        self._last_round = last_round
        self._has_told = False

    def admits(self, evaluations: Sequence[Evaluation]) -> bool:
        """Whether to store the results of one evaluation. The first refusal is logged."""
        if self._last_round is None or any(each.round > self._last_round for each in evaluations):
            return True
        if not self._has_told:
            self._has_told = True
            inform("the job had ended when this node joined, so its evaluations are not stored")
        return False
