"""Tracks a run's progress towards its ``total_samples``, as one node sees it."""

import math

ALMOST = math.nextafter(1.0, 0.0)
"""The highest progress of a run that is not finished."""


class Length:
    """A run's progress towards ``total_samples``: the committed samples, plus this node's since.

    The argument ``own`` is always this node's running sample count.
    """

    def __init__(self, total: int | None, committed: int) -> None:
        self.total = total
        self.committed = committed
        self._without_own = committed
        """The run's samples at joining, less the samples that the node had counted by then."""
        self._own_at_commit = 0
        self._floor = 0
        """The estimate before the last commit. Progress never falls below it."""
        self.is_cut_short = False
        """Whether a node has ended the run before its length. Any thread may set it."""

    @property
    def is_reached(self) -> bool:
        """Whether the commits hold all samples of the run, or it was cut short."""
        return self.is_reached_by(self.committed)

    @property
    def has_all_samples(self) -> bool:
        """Whether the commits hold ``total_samples``, even if a node also asked for the end."""
        return self.total is not None and self.committed >= self.total

    def is_reached_by(self, samples: int) -> bool:
        """Whether a commit that holds this many samples finishes the run."""
        return self.is_cut_short or (self.total is not None and samples >= self.total)

    def commit(self, samples: int, own: int) -> None:
        """Note that the model now holds a commit of this many ``samples``."""
        self._floor = self._estimate(own)
        self._own_at_commit = own  # first, so that no sample counts twice after Ctrl-C
        self.committed = max(self.committed, samples)

    def resume(self, own: int) -> None:
        """Leave out the samples of a checkpoint, which commits may have counted."""
        self._own_at_commit = own
        self._without_own = self.committed - own

    def counted(self, own: int) -> int:
        """The samples that a loop takes to be done: at least all of its own, merged or not."""
        return max(self._estimate(own), self._without_own + own)

    def committed_share(self) -> float | None:
        """Like ``progress``, but without the samples that no commit holds."""
        if self.total is None:
            return None
        return 1.0 if self.is_reached else self.committed / self.total

    def progress(self, own: int) -> float | None:
        """The share of the run that is done, which never falls; None if the run has no length.

        The learner's samples since the last commit count, so that a warmup leaves 0 before the
        first round. Only a commit makes it 1, so that every later node finds the run finished.
        """
        if self.total is None:
            return None
        return 1.0 if self.is_reached else min(self._estimate(own) / self.total, ALMOST)

    def _estimate(self, own: int) -> int:
        return max(self.committed + own - self._own_at_commit, self._floor)
