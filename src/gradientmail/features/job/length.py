"""Tracks a run's progress as one node sees it: the ledger, and the steps that are on their way."""

from collections.abc import Container

from gradientmail.core.exchange.records import RoundRecord
from gradientmail.features.job.counts import JobCounts
from gradientmail.features.job.fields import JobRound
from gradientmail.features.job.ledger import ALMOST, JobLedger


class Length:
    """The ledger of the commits that a node's model holds, and an estimate of the run's progress.

    The estimate adds the steps that are on their way: this node's, and those that the other nodes
    have shown. Schedules follow it. Only the ledger says that the run is finished.
    """

    def __init__(self, ledger: JobLedger, counts: JobCounts) -> None:
        self.ledger = ledger
        self.total = ledger.total
        self._counts = counts
        self.committed = ledger.latest.samples_so_far if ledger.latest else ledger.samples
        """The samples that the newest commit counts. Some fragments may lack a part of them."""
        self._base: float = ledger.samples
        """The estimate, less this node's running count of samples."""
        self._at_join = ledger.samples
        self._floor = 0.0
        """The highest estimate before the last commit. Progress never falls below it."""
        self.is_cut_short = False
        """Whether a node has ended the run before its length. Any thread may set it."""

    @property
    def is_reached(self) -> bool:
        """Whether every fragment holds the whole job, or a node has ended the run."""
        return self.is_cut_short or self.ledger.is_finished

    @property
    def estimate(self) -> float:
        """The samples that every fragment holds once all steps on their way have arrived."""
        return self._base + self.ledger.scale * self._counts.tokens

    @property
    def alone(self) -> float:
        """The samples that the run would have if this node alone had trained, and lost nothing."""
        return self._at_join + self._counts.tokens

    def commit(self, record: RoundRecord, learner: str, live: Container[str]) -> None:
        """Note that the model of ``learner`` holds this commit."""
        self._floor = max(self._floor, self.estimate)
        self.committed = max(self.committed, JobRound.of(record).samples_so_far)
        self.ledger = self.ledger.after(record)
        self.expect(learner, live)

    def expect(self, learner: str, live: Container[str]) -> None:
        """Estimate anew, with the steps of ``learner`` and of the other nodes that are ``live``."""
        ledger = self.ledger
        if self.total is not None:
            pairs = zip(
                ledger.expected_of_others(learner, live), self._counts.fragments, strict=True
            )
            self._base = min(held - ledger.scale * own.committed_tokens for held, own in pairs)

    def resume(self) -> None:
        """Count the steps that a checkpoint has brought."""
        self.expect("", ())
        self._at_join = round(self.estimate) - self._counts.tokens

    def committed_share(self) -> float | None:
        """Like ``progress``, but only what every fragment holds."""
        return 1.0 if self.total and self.is_cut_short else self.ledger.progress

    def progress(self) -> float | None:
        """The share of the run that is done, which never falls; None if the run has no length.

        Only a commit makes it 1, so that every later node finds the run finished.
        """
        if self.total is None:
            return None
        return 1.0 if self.is_reached else min(max(self.estimate, self._floor) / self.total, ALMOST)
