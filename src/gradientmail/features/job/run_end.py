"""Ends a run at one last round that all nodes agree on, so that they leave with the same model.

A run's end is *due* once every fragment holds the whole job, or a node has requested it. The run is
*over* once its next round can no longer be committed. A leaving node *seals* that round: it takes
the key of its record, in a race with the aggregator that only one can win.
"""

from collections.abc import Sequence
from typing import override

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.run import Run
from gradientmail.core.syncer.polling.lifespan import Lifespan, RunPhase
from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.errors import ProtocolError
from gradientmail.features.job.keys import END, out_among
from gradientmail.features.job.ledger import JobLedger, ledger_of
from gradientmail.features.job.seals import SealingExchange
from gradientmail.features.job.stop_requests import StopRequests


class RunEnd(Lifespan):
    """Tracks whether a run should end, and whether its last round is committed.

    It also writes the objects that end a run: the request, and a seal. Used on the background
    thread.
    """

    def __init__(self, exchange: Exchange, run: Run, poller: RunPoller, learner: str) -> None:
        """Follow what ``poller`` finds from now on. ``learner`` is this node's id."""
        if not isinstance(exchange, SealingExchange):
            raise TypeError("only an exchange that knows seals can end a run")
        super().__init__(exchange)
        self._store = exchange
        self._learner = learner
        self._run = ConfiguredRun.of(run)
        self.stops = StopRequests(run.algorithm.in_flight)
        self._commit_log = poller.commit_log
        self._changed = poller.changed
        self._ledger = ledger_of(self._run, ())
        self.is_requested = False
        """Whether the mailbox holds a node's request to end the run."""
        self._barred_round: int | None = None
        """The round that is known to be sealed."""
        poller.on_leases.append(self._read_leases)
        poller.on_record.append(self.stops.decide)

    @property
    def ledger(self) -> JobLedger:
        """What the run holds, by its newest records."""
        if self._ledger.latest is not self._commit_log.latest:
            self._ledger = ledger_of(self._run, self._commit_log.history.values())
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

    @property
    def is_out(self) -> bool:
        """Whether ``gradientmail stop --node`` has removed this node."""
        return self._learner in self.excluded

    @property
    @override
    def phase(self) -> RunPhase:
        if self.is_over:
            return RunPhase.OVER
        return RunPhase.ENDING if self.is_due else RunPhase.TRAINING

    async def begin(self) -> None:
        """Call it once the node has joined. Requests to stop at earlier rounds are then ignored."""
        await self.poll()
        self.stops.begin(self._commit_log.latest)

    def _read_leases(self, keys: Sequence[str]) -> None:
        """Look for requests to stop the run or single nodes, in a listing of ``leases/``."""
        self.stops.observe(keys, self._commit_log.latest)
        if END in keys:
            self.note_request()
        was_out = self.is_out
        self.excluded = out_among(keys)
        if self.is_out != was_out:
            self._changed.set()

    def note_request(self) -> None:
        """The mailbox holds a request for the end."""
        if not self.is_requested:
            self.is_requested = True
            self._changed.set()

    async def request(self) -> None:
        """End the run for all nodes. They find the request when they list the leases."""
        await self._store.mailbox.put_if_absent(END, b"{}")
        self.note_request()

    async def poll(self) -> None:
        """If the end is due, check whether the run is over."""
        number = self._commit_log.next_round
        if not self.is_due or self.is_over:
            return
        if await self._store.is_sealed(number):
            self._note_barred(number)
        elif self.is_complete or await self._store.has_ended_unsealed(self._commit_log.latest):
            await self.seal()

    async def commit(self, record: RoundRecord) -> RoundRecord | None:
        """Commit a round as ``Exchange.commit`` does. None if the run is over."""
        if not (self.is_complete and await self._store.seal(record.round)):
            try:
                return await self._store.commit(record)
            except ProtocolError:  # a seal takes the key, but reads as no record
                if not await self._store.is_sealed(record.round):
                    raise
        self._note_barred(record.round)
        return None

    async def seal(self) -> None:
        """Seal the next round. If an aggregator has committed it, read its record instead."""
        number = self._commit_log.next_round
        if await self._store.seal(number):
            self._note_barred(number)
        else:
            await self._commit_log.read_next()

    def _note_barred(self, round_number: int) -> None:
        self._barred_round = round_number
        if not self.ledger.is_finished:
            self.is_requested = True  # no listing may have shown the request yet
        self._changed.set()


def ending_of(poller: RunPoller) -> RunEnd:
    """Return the ``RunEnd`` that was plugged into ``poller``."""
    if not isinstance(poller.lifespan, RunEnd):
        raise TypeError("this poller knows nothing of the job")
    return poller.lifespan
