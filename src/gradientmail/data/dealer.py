"""Claims positions for a node ahead of its need, and returns those that it has not trained on."""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from random import Random
from statistics import median_low

from gradientmail.clock import Signal, wait_or_sleep
from gradientmail.data.account import Account, Moment
from gradientmail.data.departed import SILENT_PERIODS, Commits
from gradientmail.data.hand import Hand, Source
from gradientmail.data.order import POSITIONS, random_epoch
from gradientmail.data.spans import claim, with_returned
from gradientmail.errors import ProtocolError
from gradientmail.events import CursorDamaged
from gradientmail.events.reporting import logger
from gradientmail.exchange import layout
from gradientmail.exchange.cursors import Chain, Cursor, Grant, Spans
from gradientmail.learner.handoff import Handoff
from gradientmail.learner.learner import Learner
from gradientmail.syncer.node import Node

IDLE_SECONDS = 5.0
"""Unless a hand wakes it, the dealer looks at its accounts this often. That takes no request."""
UNSHARED = (
    "this node reads all of its data, since that of %s looks different. If each has its own, that "
    'is right, and another deal="name" on each node says so. %s'
)


class Dealer:
    """Serves all loops of one node. The coroutines run on the loop's thread."""

    def __init__(
        self,
        node: Node,
        learner: Learner,
        handoff: Handoff,
        random: Random,
        notify: Callable[[Callable[[], None]], None],
    ) -> None:
        """``notify`` has the loop's thread call a function."""
        self._node, self._token = node.context, node.token
        self._learner, self._handoff = learner, handoff
        self._random, self._notify = random, notify
        self._fragments = len(node.context.run.fragments)
        self._accounts: list[Account] = []
        self._loops, self._woken, self._turn = itertools.count(), Signal(), asyncio.Lock()
        self._claim_seconds = deque[float](maxlen=5)
        self._has_compared = False

    def open(self, source: Source) -> Hand:
        """Begin to deal ``source`` to a loop. Call it on the training thread."""
        hand = Hand(source, self._learner.counts, self._random, self._wake)
        chain = Chain(self._node.exchange.mailbox, source.name, self._fragments)
        self._accounts.append(Account(hand, chain, next(self._loops), self._now()))
        self._wake()
        return hand

    def _wake(self) -> None:
        self._notify(self._woken.set)

    def _now(self) -> Moment:
        progress = self._learner.outlook().progress or 0.0
        return Moment(self._node.clock.now(), self._node.watch.next_round, progress)

    async def run(self) -> None:
        """Work until the node ends."""
        while self._handoff.failure is None:  # otherwise the mailbox may hold another run
            woken = self._woken.next
            async with self._turn:
                for account in self._accounts.copy():
                    account.settle(self._learner.counts, is_last=False)
                    if account.is_due():
                        await self._serve(account)
            await wait_or_sleep(self._node.clock, IDLE_SECONDS, woken)

    async def close(self) -> None:
        """Return all that the last commits lack. Without this call, other nodes do it."""
        async with self._turn:
            for account in self._accounts.copy():
                account.hand.is_released = True
                account.settle(self._learner.counts, is_last=True)
                await self._serve(account)

    async def _serve(self, account: Account) -> None:
        """Write the account's next record. After a lost race, pause for a random time."""
        node, hand = self._node, account.hand
        try:
            if not account.granted and await self._comes_from_queue(hand.source):
                account.receive(((0, POSITIONS),))
                hand.marks = deque(maxlen=0)
                self._accounts.remove(account)
                return
            commits, rivals = Commits(node.record, self._fragments, node.watch.next_round), 1
            while not await self._try_to_write(account, commits):
                rivals = min(4 * rivals, len(node.watch.roster.live))
                share = self._random.random()
                for _ in range(rivals):
                    hand.grants.put(None)
                    await node.clock.sleep(share * self._usual_seconds())
        except Exception as error:  # the node reads on in an order of its own
            node.failures.failed("deal", error)
            hand.has_failed = True
            hand.grants.put(None)
        else:
            node.failures.worked("deal")
            hand.has_failed = False

    async def _comes_from_queue(self, source: Source) -> bool:
        """A queue deals a stream already. What a node passed over would count as finished."""
        return source.length is None and bool(await self._node.exchange.keys(layout.QUEUE_OPEN))

    def _usual_seconds(self) -> float:
        return median_low(self._claim_seconds or [0.0])

    async def _try_to_write(self, account: Account, commits: Commits) -> bool:
        node, source, now = self._node, account.hand.source, self._now()
        if (cursor := await account.chain.newest(self._report)) is None:
            first = random_epoch(source.length, self._random) if source.length else 0
            cursor = Cursor(first + source.start)
        live = len(node.watch.roster.present)
        wanted, is_ending = account.wanted(now, self._usual_seconds(), max(live, 1))
        cursor = await commits.revoke(cursor, await self._abandoned(cursor, is_ending=is_ending))
        claimed, cursor = self._changed(cursor, account, 0 if account.hand.is_released else wanted)
        is_written = await account.chain.append(cursor)
        self._claim_seconds.append(min(node.clock.now() - now.seconds, IDLE_SECONDS))
        if is_written:
            account.hand.readers = max(len(cursor.grants), 1)
            self._handoff.shares_data |= any(one.token != self._token for one in cursor.grants)
            if claimed and not self._has_compared:
                self._tell_if_unshared(account)
            account.receive(claimed)
            if not account.held:
                self._accounts.remove(account)
            await account.chain.sweep(cursor)
        return is_written

    def _tell_if_unshared(self, account: Account) -> None:
        """Data that only looks different on each node is read many times. Nothing else shows it."""
        node, advice = self._node, account.hand.source.advice
        self._has_compared = not advice or self._handoff.shares_data
        record = node.watch.progress.latest
        if self._has_compared or record is None or record.round <= account.opened.round:
            return
        if others := [one for one in node.watch.roster.others if record.part_of(one)]:
            self._has_compared = True
            logger.warning(UNSHARED, others[0], advice)

    def _changed(self, cursor: Cursor, account: Account, wanted: int) -> tuple[Spans, Cursor]:
        """The claimed positions, and the next record. It claims before it returns anything."""
        node, hand, own = self._node, account.hand, (self._token, account.loop)
        grants = tuple(one for one in cursor.grants if (one.token, one.loop) != own)
        least = 0 if hand.source.length else max(hand.reached, account.highest)
        claimed, cursor = claim(cursor, wanted, least)
        if grants != cursor.grants:  # otherwise another node has revoked this one's grant
            # A slow node that is alone with its data would never get past what was dropped.
            cursor = with_returned(cursor, account.unread + (account.dropped if grants else ()))
        number = max(node.watch.next_round, cursor.round)
        if account.held or claimed:
            grants += (account.grant(node.learner, self._token, claimed, number),)
        return claimed, replace(cursor, round=number, grants=grants)

    async def _abandoned(self, cursor: Cursor, *, is_ending: bool) -> list[Grant]:
        """The grants of nodes that are gone. Near the run's end, no lease is waited for."""
        node, watch = self._node, self._node.watch
        others = [one for one in cursor.grants if one.token != self._token]
        if not all(watch.roster.lives(one.learner) for one in others):
            await watch.refresh_leases()  # it may have joined since the last listing
        records = watch.progress.history.values()
        heard = {part.learner for record in records for part in record.participants}
        long_ago = watch.next_round - SILENT_PERIODS * self._fragments
        return [
            one
            for one in others
            if one.learner == node.learner  # an earlier process
            or not watch.roster.lives(one.learner)
            or (is_ending and one.round < long_ago and one.learner not in heard)
        ]

    def _report(self, error: ProtocolError) -> None:
        self._node.announce(CursorDamaged(error=str(error)))
