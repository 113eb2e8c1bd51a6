"""Ends a run at one last round that all nodes agree on, so that they leave with the same model.

A run's end is *due* once every fragment holds the whole job, or a node has requested it. The run is
*over* once its next round can no longer be committed. A leaving node *seals* that round: it takes
the key of its record, in a race with the aggregator that only one can win.
"""

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.features.job.ledger import Ledger
from gradientmail.node.run import Run
from gradientmail.utils.clock import Signal


class RunEnd:
    """Tracks whether a run should end, and whether its last round is committed.

    It also writes the objects that end a run: the request, and a seal. Used on the background
    thread.
    """

    def __init__(
        self, exchange: Exchange, run: Run, commit_log: CommitLog, changed: Signal
    ) -> None:
        self._exchange = exchange
        self._run = run
        self._commit_log = commit_log
        self._changed = changed
        self._ledger = run.ledger(())
        self.is_requested = False
        """Whether the mailbox holds a node's request to end the run."""
        self._barred_round: int | None = None
        """The round that is known to be sealed."""

    @property
    def ledger(self) -> Ledger:
        """What the run holds, by its newest records."""
        if self._ledger.latest is not self._commit_log.latest:
            self._ledger = self._run.ledger(self._commit_log.history.values())
        return self._ledger

    @property
    def is_due(self) -> bool:
        """Whether the nodes should stop training."""
        return self.is_requested or self.ledger.is_finished

    @property
    def is_complete(self) -> bool:
        """Whether all the job's data is trained, so that a further round could only add repeats."""
        return bool(self.ledger.goals) and self.ledger.is_finished

    @property
    def is_over(self) -> bool:
        """Whether the run's last round is committed."""
        return self._barred_round == self._commit_log.next_round

    def note_request(self) -> None:
        """The mailbox holds a request for the end."""
        if not self.is_requested:
            self.is_requested = True
            self._changed.set()

    async def request(self) -> None:
        """End the run for all nodes. They find the request when they list the leases."""
        await self._exchange.mailbox.put_if_absent(layout.END, b"{}")
        self.note_request()

    async def poll(self) -> None:
        """If the end is due, check whether the run is over."""
        number = self._commit_log.next_round
        if not self.is_due or self.is_over:
            return
        if await self._exchange.is_sealed(number):
            self._note_barred(number)
        elif self.is_complete or await self._exchange.has_ended_unsealed(self._commit_log.latest):
            await self.seal()

    async def commit(self, record: RoundRecord) -> RoundRecord | None:
        """Commit a round as ``Exchange.commit`` does. None if the run is over."""
        is_sealed = self.is_complete and await self._exchange.seal(record.round)
        stored = None if is_sealed else await self._exchange.commit(record)
        if stored is None:
            self._note_barred(record.round)
        return stored

    async def seal(self) -> None:
        """Seal the next round. If an aggregator has committed it, read its record instead."""
        number = self._commit_log.next_round
        if await self._exchange.seal(number):
            self._note_barred(number)
        else:
            await self._commit_log.read_next()

    def _note_barred(self, round_number: int) -> None:
        self._barred_round = round_number
        if not self.ledger.is_finished:
            self.is_requested = True  # no listing may have shown the request yet
        self._changed.set()
