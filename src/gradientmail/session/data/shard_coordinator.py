"""Claims ranges of a data set before a node needs them, and returns those it did not train on."""

import asyncio
import itertools
import queue
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from random import Random
from statistics import median_low
from typing import Any

from gradientmail.errors import ProtocolError
from gradientmail.events import CursorDamaged
from gradientmail.exchange import layout
from gradientmail.exchange.catalog import DataDescription
from gradientmail.exchange.cursors import Chain, Cursor, Grant, Spans
from gradientmail.node.learner.shared_state import SharedState
from gradientmail.node.syncer.syncer import Syncer
from gradientmail.session.data.account import Account, Moment
from gradientmail.session.data.committed_steps import SILENT_PERIODS, CommittedSteps
from gradientmail.session.data.grant_queue import GrantQueue, Source
from gradientmail.session.data.order import POSITIONS, random_epoch
from gradientmail.session.data.recognizer import CursorQuery, FoundCursor, Recognizer
from gradientmail.session.data.spans import claim, with_returned
from gradientmail.upgrade import cursors as upgrade
from gradientmail.utils.clock import Signal, wait_or_sleep

IDLE_SECONDS = 5.0
"""The coordinator checks its accounts this often unless it is woken. A check makes no request."""
CATALOG_SECONDS = 15.0
"""A loader waits this long for the catalog, and then names its cursor as the first node would."""


class ShardCoordinator:
    """Claims ranges of data from the run's cursors, for all sharded loaders of one node.

    It also returns what the node did not train on, and reclaims the grants of nodes that are gone.
    Its coroutines run on the background thread, and the training thread calls its other methods.
    """

    def __init__(
        self,
        syncer: Syncer,
        shared_state: SharedState,
        random: Random,
        notify: Callable[[Callable[[], None]], None],
    ) -> None:
        """``notify`` schedules a function on the background thread."""
        self._context = syncer.context
        self._token = syncer.token
        self._shared_state = shared_state
        self._random = random
        self._notify = notify
        self._fragments = len(self._context.run.fragments)
        self._accounts: list[Account] = []
        self._loops = itertools.count()
        self._woken = Signal()
        self._turn = asyncio.Lock()
        self._claim_seconds = deque[float](maxlen=5)
        self._queries = deque[tuple[Callable[[], Awaitable[object]], queue.SimpleQueue[Any]]]()
        self._recognizer = Recognizer(
            self._context.exchange.mailbox, self._context.learner, self._context.emit
        )
        manifest = self._context.run.manifest
        ancestors = manifest.parent.lineage if manifest.parent else ()
        self.first_run_id = ancestors[-1] if ancestors else manifest.checkpoint_id
        """The id of this run or, if it is a fork, of its oldest ancestor."""

    def find_cursor(self, query: CursorQuery) -> FoundCursor:
        """Look the data up in the run's catalog. Call it on the training thread; it blocks."""
        former = query.former_name() if upgrade.may_have_cursors(self._context.run.manifest) else ""
        found = self._ask(partial(self._recognizer.find, query, former, self._chain))
        return found or FoundCursor(query.new_name, query.data.batch_size)

    def data_of_parent(self) -> list[DataDescription]:
        """Return the data that this fork's ancestors have read. Blocks like ``find_cursor``."""
        is_fork = self._context.run.manifest.parent is not None
        return (self._ask(self._recognizer.data_of_parent) or []) if is_fork else []

    def goes_on_alike(self, place: str, batch: DataDescription) -> bool:
        """Whether a stream's later batch matches the other nodes'. Blocks like ``find_cursor``."""
        return self._ask(partial(self._recognizer.goes_on_alike, place, batch)) is not False

    def _ask[T](self, question: Callable[[], Awaitable[T]]) -> T | None:
        """Run ``question`` on the background thread; return None if it fails or times out."""
        answers = queue.SimpleQueue[T | None]()
        self._queries.append((question, answers))
        self._wake()
        try:
            return answers.get(timeout=CATALOG_SECONDS)
        except queue.Empty:
            return None

    def open(self, source: Source) -> GrantQueue:
        """Start claiming positions of ``source`` for a loader. Call it on the training thread."""
        grant_queue = GrantQueue(source, self._shared_state.counts, self._random, self._wake)
        chain = self._chain(source.name)
        self._accounts.append(Account(grant_queue, chain, next(self._loops), self._now()))
        self._wake()
        return grant_queue

    def _chain(self, name: str) -> Chain:
        return Chain(self._context.exchange.mailbox, name, self._fragments)

    def _wake(self) -> None:
        self._notify(self._woken.set)

    def _now(self) -> Moment:
        progress = self._shared_state.progress() or 0.0
        return Moment(self._context.clock.now(), self._context.poller.next_round, progress)

    async def run(self) -> None:
        """Serve claims and catalog queries until the node ends."""
        while self._shared_state.failure is None:  # otherwise the mailbox may hold another run
            woken = self._woken.next
            queries = len(self._queries)  # first, loops that have ended write their last records
            async with self._turn:
                for account in self._accounts.copy():
                    account.settle(self._shared_state.counts, is_last=False)
                    if account.is_due():
                        await self._serve(account)
            for _ in range(queries):
                question, answers = self._queries.popleft()
                answers.put(await self._answer(question))
            await wait_or_sleep(self._context.clock, IDLE_SECONDS, woken)

    async def _answer(self, question: Callable[[], Awaitable[object]]) -> object:
        try:
            return await question()
        except Exception as error:  # the loop goes on without an answer
            self._context.failures.failed("deal", error)
            return None

    async def close(self) -> None:
        """Return all uncommitted positions. If this is never called, other nodes reclaim them."""
        async with self._turn:
            for account in self._accounts.copy():
                account.grant_queue.is_released = True
                account.settle(self._shared_state.counts, is_last=True)
                await self._serve(account)

    async def _serve(self, account: Account) -> None:
        """Write the account's next cursor record, with a random backoff after each lost race."""
        context = self._context
        grant_queue = account.grant_queue
        try:
            if not account.granted and await self._comes_from_queue(grant_queue.source):
                account.receive(((0, POSITIONS),))
                grant_queue.marks = deque(maxlen=0)
                self._accounts.remove(account)
                return
            commits = CommittedSteps(context.record, self._fragments, context.poller.next_round)
            rivals = 1
            while not await self._try_to_write(account, commits):
                rivals = min(4 * rivals, len(context.poller.roster.live))
                share = self._random.random()
                for _ in range(rivals):
                    grant_queue.grants.put(None)
                    await context.clock.sleep(share * self._usual_seconds())
        except Exception as error:  # the node reads on in an order of its own
            context.failures.failed("deal", error)
            grant_queue.has_failed = True
            grant_queue.grants.put(None)
        else:
            context.failures.worked("deal")
            grant_queue.has_failed = False

    async def _comes_from_queue(self, source: Source) -> bool:
        """Whether ``source`` is a stream that a shared queue already shards.

        Sharding it again would skip examples that the queue then counts as finished.
        """
        return source.is_stream and bool(await self._context.exchange.keys(layout.QUEUE_OPEN))

    def _usual_seconds(self) -> float:
        return median_low(self._claim_seconds or [0.0])

    async def _try_to_write(self, account: Account, commits: CommittedSteps) -> bool:
        context = self._context
        source = account.grant_queue.source
        now = self._now()
        cursor = await account.chain.newest(self._report)
        if cursor is None:
            first = random_epoch(source.length, self._random) if source.length else 0
            cursor = Cursor(first + source.start)
        live = len(context.poller.roster.present)
        wanted, is_ending = account.wanted(now, self._usual_seconds(), max(live, 1))
        cursor = await commits.revoke(cursor, await self._abandoned(cursor, is_ending=is_ending))
        claimed, cursor = self._changed(
            cursor, account, 0 if account.grant_queue.is_released else wanted
        )
        is_written = await account.chain.append(cursor)
        self._claim_seconds.append(min(context.clock.now() - now.seconds, IDLE_SECONDS))
        if is_written:
            account.grant_queue.readers = max(len(cursor.grants), 1)
            if any(grant.token != self._token for grant in cursor.grants):
                self._shared_state.shares_data = True
            account.receive(claimed)
            if source.length:
                passes = account.granted * account.grant_queue.readers / source.length
                self._shared_state.passes = max(self._shared_state.passes, passes)
            if not account.held:
                self._accounts.remove(account)
            await account.chain.sweep(cursor, self._fork_rounds())
        return is_written

    def _fork_rounds(self) -> list[int]:
        """Return the rounds for which a copy of the cursor is kept, so that forks can resume.

        They are those of the initial, the kept and the best model, and of two sync intervals ago.
        """
        last = self._context.poller.next_round - 1
        latest = self._context.poller.commit_log.latest
        best = [latest.best.round] if latest and latest.best else []
        return [-1, *self._context.run.kept_rounds(last), *best, last - 2 * self._fragments]

    def _changed(self, cursor: Cursor, account: Account, wanted: int) -> tuple[Spans, Cursor]:
        """Return the newly claimed positions and the next cursor record.

        It claims before it returns positions, so the node does not get the same ones back.
        """
        context = self._context
        grant_queue = account.grant_queue
        own = (self._token, account.loop)
        grants = tuple(grant for grant in cursor.grants if (grant.token, grant.loop) != own)
        least = max(grant_queue.reached, account.highest) if grant_queue.is_forward_only else 0
        claimed, cursor = claim(cursor, wanted, least)
        if grants != cursor.grants:  # otherwise another node has revoked this one's grant
            # Dropped positions are returned only if other readers exist. A slow node that is the
            # only reader would get them back, and never advance.
            cursor = with_returned(cursor, account.unread + (account.dropped if grants else ()))
        number = max(context.poller.next_round, cursor.round)
        if account.held or claimed:
            grants += (account.grant(context.learner, self._token, claimed, number),)
        return claimed, replace(
            cursor,
            round=number,
            grants=grants,
            last_pass=max(filter(None, (cursor.last_pass, grant_queue.last_pass)), default=None),
            equal_passes=cursor.equal_passes or grant_queue.equal_passes,
            apart=tuple(sorted((grant_queue.apart | dict(cursor.apart)).items())),
        )

    async def _abandoned(self, cursor: Cursor, *, is_ending: bool) -> list[Grant]:
        """Return the grants of nodes that are gone.

        Near the run's end, that includes silent nodes whose leases have not expired yet.
        """
        context = self._context
        poller = context.poller
        others = [grant for grant in cursor.grants if grant.token != self._token]
        if not all(poller.roster.lives(grant.learner) for grant in others):
            await poller.refresh_leases()  # it may have joined since the last listing
        records = poller.commit_log.history.values()
        heard = {part.learner for record in records for part in record.participants}
        long_ago = poller.next_round - SILENT_PERIODS * self._fragments
        return [
            grant
            for grant in others
            if grant.learner == context.learner  # an earlier process
            or not poller.roster.lives(grant.learner)
            or (is_ending and grant.round < long_ago and grant.learner not in heard)
        ]

    def _report(self, error: ProtocolError) -> None:
        self._context.emit(CursorDamaged(error=str(error)))
