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
from typing import Any, NamedTuple

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.syncer.syncer import Syncer
from gradientmail.errors import ProtocolError
from gradientmail.events import CursorDamaged
from gradientmail.features.job.fields import JobManifest
from gradientmail.features.job.holdings import CountReason, Goal
from gradientmail.features.job.run_end import ending_of
from gradientmail.features.job.state import JobState
from gradientmail.features.job.trail import Trail
from gradientmail.features.metrics.best import best_of
from gradientmail.features.queues.keys import QUEUE_OPEN
from gradientmail.features.sharding import claims
from gradientmail.features.sharding.account import Account, RunPoint
from gradientmail.features.sharding.catalog import CatalogEntry
from gradientmail.features.sharding.contents import digest
from gradientmail.features.sharding.cursors import Chain, Cursor, Grant
from gradientmail.features.sharding.grant_queue import Bounds, GrantQueue, GrantSource
from gradientmail.features.sharding.order import EPOCH_CYCLE, random_epoch
from gradientmail.features.sharding.recognizer import CursorQuery, FoundCursor, Recognizer
from gradientmail.features.sharding.store_wait import StoreWait
from gradientmail.features.sharding.upgrade import cursors as upgrade
from gradientmail.features.sharding.upgrade.grants import uncommitted
from gradientmail.utils.clock import Signal, wait_or_sleep
from gradientmail.utils.spans import Spans, size_of, split, union, without

IDLE_SECONDS = 5.0
"""The coordinator checks its accounts this often unless it is woken. A check makes no request."""
CATALOG_SECONDS = 15.0
"""A loader that can do without the catalog's answer waits this long for it."""


class _Query(NamedTuple):
    """A loader's question to the catalog."""

    question: Callable[[], Awaitable[object]]
    answers: queue.SimpleQueue[Any]
    is_needed: bool


class ShardCoordinator:
    """Claims ranges of data from the run's cursors, for all sharded loaders of one node.

    It also returns what the node did not train on, and reclaims the grants of nodes that are gone.
    Its coroutines run on the background thread, and the training thread calls its other methods.
    """

    def __init__(
        self,
        syncer: Syncer,
        job: JobState,
        random: Random,
        notify: Callable[[Callable[[], None]], None],
        *,
        changes_data: bool = False,
    ) -> None:
        """``notify`` schedules a function on the background thread.

        If the node ``changes_data``, its data takes the place of the run's.
        """
        self._context = syncer.context
        self._token = syncer.token
        self._job = job
        self._random = random
        self._notify = notify
        self._fragments = len(self._context.run.fragments)
        self._trail = job.counts.trail
        self._store_wait = StoreWait(job)
        self._job_queue: GrantQueue | None = None
        """That of the newest loader of the data that this node has first read for whole epochs."""
        self._found: dict[str, FoundCursor] = {}
        """The catalog's last answer for each description of data."""
        self._accounts: list[Account] = []
        self._loops = itertools.count()
        self._woken = Signal()
        self._turn = asyncio.Lock()
        self._claim_seconds = deque[float](maxlen=5)
        self._queries = deque[_Query]()
        self._recognizer = Recognizer(syncer, changes_data=changes_data)
        self._earlier: list[CatalogEntry] | None = None
        """The catalog's entries when this node first asked for them."""
        manifest = JobManifest.of(self._context.run.manifest)
        ancestors = manifest.parent.lineage if manifest.parent else ()
        self.first_run_id = ancestors[-1] if ancestors else manifest.checkpoint_id
        """The id of this run or, if it is a fork, of its oldest ancestor."""

    def find_cursor(self, query: CursorQuery) -> FoundCursor:
        """Look the data up in the run's catalog. Call it on the training thread; it blocks.

        In an outage, it waits for as long as the answer may refuse the node or change the job.
        """
        former = query.former_name() if upgrade.may_have_cursors(self._context.run.manifest) else ""
        if any(entry.data.fields for entry in self.earlier_entries()):
            query = query._replace(data=replace(query.data, fields=query.former_hashes() or ()))
        counts = self._job.counts
        query = query._replace(is_first_step=counts.step == counts.resumed_at)
        name = query.new_name
        has_goal = bool(self._trail.goals) and not self._trail.by_count
        is_needed = name not in self._found and (query.is_first_step or has_goal)
        find = partial(self._recognizer.find, query, former, self._chain)
        if found := self._ask(find, is_needed=is_needed):
            self._found[name] = found
        return self._found.get(name) or FoundCursor(name, query.data.batch_size)

    def earlier_entries(self) -> list[CatalogEntry]:
        """Return the catalog as it was before this node read data. Blocks like ``find_cursor``."""
        if self._earlier is None:
            self._earlier = self._ask(self._recognizer.entries, is_needed=True) or []
        return self._earlier

    def _ask[T](self, question: Callable[[], Awaitable[T]], *, is_needed: bool) -> T | None:
        """Run ``question`` on the background thread; return None if it fails or times out.

        One whose answer ``is_needed`` is repeated until it succeeds, or the node leaves.
        """
        answers = queue.SimpleQueue[T | None]()
        self._queries.append(_Query(question, answers, is_needed))
        self._wake()
        try:
            return self._store_wait.get(answers, CATALOG_SECONDS, is_needed=is_needed)
        except queue.Empty:
            return None

    def open(self, source: GrantSource) -> GrantQueue:
        """Start claiming positions of ``source`` for a loader. Call it on the training thread."""
        job = self._job
        if (start := self._recognizer.resumes_at.get(source.name)) is not None:
            source = replace(source, start=start, job_positions=0)
            self._trail.end_by_count(CountReason.OTHER_DATA)  # the former goal is out of reach
        grant_queue = GrantQueue(source, job, self._random, self._wake, self._store_wait)
        if source.job_positions:
            self._continue_job_with(grant_queue)
        supplies = (one for one in job.supplies if not one.is_released)
        job.supplies = (*supplies, grant_queue)
        chain = self._chain(source.name)
        # A loader that follows another on the same data takes over its grant, or a script that
        # makes one in each epoch would have an account for each epoch since the last commit.
        former = (one for one in self._accounts.copy() if one.has_closed and not one.is_succeeded)
        last = next((one for one in former if one.grant_queue.cursor == source.name), None)
        if last is not None:
            last.is_succeeded = True
        loop = next(self._loops) if last is None else last.loop
        self._accounts.append(Account(grant_queue, chain, loop, self._now()))
        self._wake()
        return grant_queue

    def _continue_job_with(self, grant_queue: GrantQueue) -> None:
        """Note a loader that is read for whole epochs."""
        former = self._job_queue
        if former is not None and former.cursor != grant_queue.cursor:
            self._trail.end_by_count(CountReason.OTHER_DATA)
        else:
            self._job_queue = grant_queue
            if former is not None:
                grant_queue.follow(former)
        grant_queue.knows_job |= self._trail.by_count

    def _chain(self, name: str) -> Chain:
        return Chain(self._context.exchange.mailbox, name, self._fragments)

    def _wake(self) -> None:
        self._notify(self._woken.set)

    def _now(self) -> RunPoint:
        progress = self._job.progress() or 0.0
        return RunPoint(self._context.clock.now(), self._context.poller.next_round, progress)

    async def run(self) -> None:
        """Serve claims and catalog queries until the node ends."""
        try:
            while self._job.shared.failure is None:  # otherwise the mailbox may hold another run
                woken = self._woken.next
                await self._serve_all()
                await wait_or_sleep(self._context.clock, IDLE_SECONDS, woken)
        finally:
            self._store_wait.is_closed = True

    async def _serve_all(self) -> None:
        queries = len(self._queries)  # first, loops that have ended write their last records
        async with self._turn:
            for account in self._accounts.copy():
                if account.is_due(self._trail):
                    await self._serve(account)
        for _ in range(queries):
            await self._answer(self._queries.popleft())

    async def _answer(self, query: _Query) -> None:
        try:
            query.answers.put(await query.question())
        except Exception as error:
            self._context.failures.failed("deal", error)
            if query.is_needed:
                self._queries.append(query)
            else:
                query.answers.put(None)

    async def close(self) -> None:
        """Return all uncommitted positions. If this is never called, other nodes reclaim them."""
        async with self._turn:
            self._trail = Trail()  # no more commits will come
            for account in self._accounts.copy():
                account.grant_queue.is_released = True
                await self._serve(account)

    async def _serve(self, account: Account) -> None:
        """Write the account's next cursor record, with a random backoff after each lost race."""
        context = self._context
        grant_queue = account.grant_queue
        if account.is_succeeded:
            self._accounts.remove(account)
            return
        try:
            if not account.granted and await self._comes_from_queue(grant_queue.source):
                grant_queue.go_alone()
                self._accounts.remove(account)
                return
            rivals = 1
            while not await self._try_to_write(account):
                rivals = min(4 * rivals, len(context.poller.roster.live))
                share = self._random.random()
                for _ in range(rivals):
                    grant_queue.bell.put(None)
                    await context.clock.sleep(share * self._usual_seconds())
        except Exception as error:  # the node reads on in an order of its own
            context.failures.failed("deal", error)
            grant_queue.has_failed = True
        else:
            context.failures.worked("deal")
            grant_queue.has_failed = False
        finally:
            grant_queue.take_overs.clear()
            grant_queue.bell.put(None)
            self._job.shared.notify_learner()

    async def _comes_from_queue(self, source: GrantSource) -> bool:
        """Whether ``source`` is a stream that a shared queue already shards.

        Sharding it again would skip examples that the queue then counts as finished.
        """
        return source.is_stream and bool(await self._context.exchange.keys(QUEUE_OPEN))

    def _usual_seconds(self) -> float:
        return median_low(self._claim_seconds or [0.0])

    async def _try_to_write(self, account: Account) -> bool:
        """Free what no node will train, claim more, and store that. False after a lost race."""
        context = self._context
        grant_queue = account.grant_queue
        source = grant_queue.source
        now = self._now()
        stored = await account.chain.newest(self._report)
        cursor = stored or self._new_cursor(source)
        if cursor.start is None:
            cursor = replace(cursor, start=min((cursor.end, *(at for at, _ in cursor.returned))))
        cursor = await self._without(cursor, await self._abandoned(cursor, account))
        if not (cursor.grants or account.granted or ending_of(context.poller).ledger.latest):
            # An attempt that has trained nothing does not fix the job's epochs.
            cursor = replace(cursor, goal=self._goal(source, cursor.start or 0))

        is_released = grant_queue.is_released
        kept = account.kept(self._trail)  # read first: the ledger is never older than the trail
        done = self._done(account, kept)
        cursor = self._with_stop(self._with_own_grant(cursor, account, kept, done), account, done)
        live = max(len(context.poller.roster.present), 1)
        wanted = 0 if is_released else account.wanted(now, self._usual_seconds(), live)
        if grant_queue.take_overs and not claims.free(cursor, done):
            trained = union(ending_of(context.poller).ledger.anywhere(source.name) + kept)
            cursor = claims.relieve(cursor, trained, self._worth_taking(account, now))
        least = max(grant_queue.reached, account.highest) if grant_queue.is_forward_only else 0
        lost = account.held if account.others else ()
        claimed, cursor = claims.claim(cursor, wanted, least, done, lost)
        held = without(kept + claimed, done)
        cursor = self._with_notes(self._with_own_grant(cursor, account, held, done), grant_queue)

        is_written = cursor == stored or await account.chain.append(cursor)
        self._claim_seconds.append(min(context.clock.now() - now.seconds, IDLE_SECONDS))
        if is_written:
            account.held = held
            account.has_closed = is_released
            self._hand_out(account, cursor, claimed, done)
            if is_released and not held:
                self._accounts.remove(account)
            if cursor != stored:
                await account.chain.clean(cursor, self._fork_rounds())
        return is_written

    def _new_cursor(self, source: GrantSource) -> Cursor:
        cycle = 1 if source.epoch is None else EPOCH_CYCLE
        first = random_epoch(source.length * cycle, self._random) if source.length else 0
        first += (source.epoch or 0) * source.pass_positions
        start = first + source.start
        return Cursor(start, start=start, goal=self._goal(source, first))

    def _goal(self, source: GrantSource, first: int) -> Goal | None:
        """Return the goal of data that begins at ``first``, if all of its epochs lie ahead."""
        ledger = ending_of(self._context.poller).ledger
        is_fresh = bool(ledger.goals) or ledger.latest is None
        has_goal = source.job_positions and is_fresh and not source.start and ledger.total
        if not has_goal:
            return None
        name = digest(source.given_name)[:16] if source.given_name else ""
        return Goal((first, first + source.job_positions), name, source.is_stream)

    def _done(self, account: Account, kept: Spans) -> Spans:
        """Return the positions that every fragment holds."""
        ledger = ending_of(self._context.poller).ledger
        done = ledger.everywhere(account.grant_queue.cursor)
        if ledger.knows_positions:
            return done
        grant_queue = account.grant_queue
        return without(account.held, (*kept, *grant_queue.waiting.copy(), *grant_queue.taken))

    def _with_own_grant(
        self, cursor: Cursor, account: Account, spans: Spans, done: Spans
    ) -> Cursor:
        """Let the account's grant be ``spans``, and free the rest of it that is not ``done``."""
        own = (self._token, account.loop)
        others = tuple(grant for grant in cursor.grants if (grant.token, grant.loop) != own)
        rest = without(claims.granted(cursor.grants), claims.granted(others))
        # A slow node that is the only reader of endless data would get lost steps back for ever.
        if not (others or cursor.stop or account.grant_queue.is_released):
            rest = ()
        spans = without(spans, done)
        grant = Grant(self._context.learner, self._token, account.loop, spans)
        cursor = replace(cursor, grants=(*others, grant) if spans else others)
        return cursor.freeing(rest, spans + done)

    def _with_stop(self, cursor: Cursor, account: Account, done: Spans) -> Cursor:
        """Tell the cursor where the job ends: at its goal, or where its samples are complete."""
        grant_queue = account.grant_queue
        ledger = ending_of(self._context.poller).ledger
        if grant_queue.is_forward_only or ledger.total is None or not ledger.knows_positions:
            return replace(cursor, stop=None)
        if cursor.goal and not (ledger.by_count or self._trail.by_count):
            start, stop = cursor.goal.span
            lost = without([(start, min(cursor.end, stop))], claims.granted(cursor.grants))
            return replace(cursor, stop=stop).freeing(lost, done)
        if not (grant_queue.stepped or cursor.goal or grant_queue.take_overs):
            return cursor
        if not grant_queue.samples_per_position:
            return replace(cursor, stop=None)
        positions = (ledger.total - ledger.samples) / grant_queue.samples_per_position
        return replace(cursor, stop=claims.stop_by_count(cursor, done, positions))

    def _worth_taking(self, account: Account, now: RunPoint) -> int:
        """Return how many positions a live node must have left for this one to share them."""
        grant_queue = account.grant_queue
        per_second = grant_queue.trained / max(now.seconds - account.opened.seconds, 1e-9)
        in_time = 2 * per_second * self._job.usual_wait
        return max(round(in_time), 2 * grant_queue.source.per_batch)

    def _with_notes(self, cursor: Cursor, grant_queue: GrantQueue) -> Cursor:
        """Add the round, and what the loader has learned about its data."""
        return replace(
            cursor,
            round=max(self._context.poller.next_round, cursor.round),
            last_pass=max(filter(None, (cursor.last_pass, grant_queue.last_pass)), default=None),
            equal_passes=cursor.equal_passes or grant_queue.equal_passes,
            apart=tuple(sorted((grant_queue.apart | dict(cursor.apart)).items())),
        )

    def _hand_out(self, account: Account, cursor: Cursor, claimed: Spans, done: Spans) -> None:
        """Pass the positions of a stored claim to the loader."""
        grant_queue = account.grant_queue
        source = grant_queue.source
        own = (self._token, account.loop)
        account.others = tuple(one for one in cursor.grants if (one.token, one.loop) != own)
        grant_queue.readers = len(account.others) + 1
        if any(grant.token != self._token for grant in cursor.grants):
            self._job.shares_data = True
        grant_queue.goal = cursor.goal
        account.receive(claimed)
        if cursor.stop is None:
            grant_queue.bounds = None
        else:
            free = claims.free(cursor, done)
            # In an outage, each reader goes on at a place of its own.
            place = 1 + sum((one.token, one.loop) < own for one in account.others)
            skipped = size_of(free) * place // (grant_queue.readers + 1) if account.others else 0
            earlier, later = split(free, skipped)
            spare = later + earlier + without(claims.granted(account.others), done)
            span = cursor.start or 0, max(cursor.stop, (cursor.start or 0) + source.per_batch)
            grant_queue.bounds = Bounds(span, spare, is_all_given=not free)
        grant_queue.knows_job = True
        if source.length:
            passes = account.granted * grant_queue.readers / source.length
            self._job.passes = max(self._job.passes, passes)

    def _fork_rounds(self) -> list[int]:
        """Return the rounds for which a copy of the cursor is kept, so that forks can resume.

        They are those of the initial, the kept and the best model, and of two sync intervals ago.
        """
        last = self._context.poller.next_round - 1
        latest = self._context.poller.commit_log.latest
        best = [found.round] if (found := best_of(latest)) else []
        return [
            -1,
            *ConfiguredRun.of(self._context.run).kept_rounds(last),
            *best,
            last - 2 * self._fragments,
        ]

    async def _abandoned(self, cursor: Cursor, account: Account) -> list[Grant]:
        """Return the grants of nodes that are gone.

        For a node without work, that includes silent nodes whose leases have not expired yet.
        """
        context = self._context
        poller = context.poller
        others = [grant for grant in cursor.grants if grant.token != self._token]
        if not all(poller.roster.lives(grant.learner) for grant in others):
            await poller.refresh_leases()  # it may have joined since the last listing
        silent = list[Grant]()
        if take_overs := account.grant_queue.take_overs.copy():
            records = poller.commit_log.history.values()
            later = (record for record in records if record.round > take_overs[-1])
            heard = {part.learner for record in later for part in record.participants}
            silent = [grant for grant in account.others if grant.learner not in heard]
        return [
            grant
            for grant in others
            if grant.learner == context.learner  # an earlier process
            or not poller.roster.lives(grant.learner)
            or grant in silent  # it has not claimed since this node's last look either
        ]

    async def _without(self, cursor: Cursor, grants: list[Grant]) -> Cursor:
        """Remove ``grants``, and free their positions. Claims leave out what the ledger has."""
        context = self._context
        for grant in grants:
            rest = await uncommitted(
                grant, context.record, self._fragments, context.poller.next_round
            )
            cursor = cursor.freeing(rest, ())
        return replace(cursor, grants=tuple(kept for kept in cursor.grants if kept not in grants))

    def _report(self, error: ProtocolError) -> None:
        self._context.emit(CursorDamaged(error=str(error)))
