"""The part of a node that closes rounds: collects and merges snapshots, commits, and sweeps.

It imports no framework: the backend handles tensors, the exchange handles bytes, and the watch
tracks the mailbox. The syncer holds only payloads that the newest records refer to, so any node can
take over after any commit.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from gradientmail.clock import Flag, wait_any, wait_or_sleep
from gradientmail.closing.collecting import Collector
from gradientmail.closing.committing import Closing, Committer, all_ended
from gradientmail.closing.election import Election
from gradientmail.closing.outer_state import Holding
from gradientmail.closing.sweeping import WHOLE_SHARE, known_keys, stale, sweep_thoroughly
from gradientmail.context import Context
from gradientmail.errors import MailboxRefused
from gradientmail.events import (
    Contribution,
    RoundCommitted,
    RoundSuperseded,
    RoundWaits,
    TaskFailed,
)
from gradientmail.events.reporting import Failures, in_words
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import LISTED_ROUNDS
from gradientmail.exchange.lease import sweep_beats
from gradientmail.exchange.records import Estimates, RoundRecord
from gradientmail.watching.participation import Waiting
from gradientmail.watching.timing import (
    RECENT,
    first_grace_seconds,
    grace_seconds,
    least_grace_seconds,
    moving_average,
    outlived,
)

CHECK_SECONDS, SWEEP_CHECK_SECONDS = 2.0, 20.0
"""Before a commit and before a sweep, the closer reads the previous record again, to see that the
run has not been replaced. It waits this many seconds at most."""
TRUSTED_SECONDS = 10.0
"""If a round takes longer than this from its quorum to its record, the check is repeated."""
QUIET_SECONDS = 30.0
"""A round with a usable snapshot waits at least this long without a warning, if ``overlap_steps``
limits the steps that a wait costs, or if no step has been timed yet."""
QUIET_STEPS = 10
"""No wait shorter than this many steps is a warning: the missing learners may be slower."""


def may_close(accepted: int, quorum_size: int, *, everyone: bool) -> bool:
    """Whether a round has its quorum, or has one snapshot and every live learner has reported."""
    return accepted >= quorum_size or (everyone and accepted >= 1)


class Syncer:
    """Closes rounds when it is this node's turn. Used on the loop's thread."""

    def __init__(self, node: Context) -> None:
        """The backend of ``node`` does the merging."""
        self._node, self._watch = node, node.watch
        self._quorum_size = node.run.algorithm.quorum_size
        self._first_round = node.watch.next_round
        """The round that was open when this node joined."""
        self._failures = Failures(node.announce)
        self._committer = Committer(node)
        self._stopping = Flag()
        self._election = Election(node, self._stopping)
        self._holding = Holding(node)
        self._claim: tuple[int, int] | None = None
        """The claim that this node holds, as its round and its number within that round."""
        self._committed: tuple[int, float] | None = None
        """The last round that this node committed, and its sync time: the seconds from the end of
        collecting until the record was stored."""
        self._syncs: deque[float] = deque(maxlen=RECENT)
        """The sync times of the last rounds that this node committed."""
        self._commits_in_a_row = 0
        self._collectors: dict[int, Collector] = {}
        """The collector of each open round. A round opens while the previous one is committing."""
        self._sweeping: asyncio.Future[bool] | None = None
        self._whole_sweep_at = -math.inf
        """From this time on, a thorough sweep may list all rounds again."""

    def stop(self) -> None:
        """Stop soon: abandon a round that is collecting, but finish one that is committing."""
        self._stopping.set()

    def let_go(self) -> None:
        """Release all payloads. Call it after the loop has ended."""
        self._collectors.clear()
        self._holding.clear()

    async def run(self) -> None:
        """Close rounds until ``stop``."""
        watch = self._watch
        try:
            while not self._stopping.is_set():
                if not await self._failures.attempt("close round", self._attend, watch.next_round):
                    self._collectors.clear()
                    await self._pause()
            await self._swept()
        finally:
            if self._sweeping is not None:  # only when cancelled
                self._sweeping.cancel()

    async def _pause(self) -> None:
        """Wait after a failure, since another attempt downloads and merges the round again."""
        watch = self._watch
        number, seconds = watch.next_round, self._failures.pause("close round", watch.poll_interval)
        if watch.progress.blocked is not None:  # the attempt has moved nothing
            seconds = watch.poll_interval
        await watch.wait_past(number, seconds, self._stopping)

    async def _attend(self) -> None:
        """Close the next round, or wait until another node has committed it."""
        number = self._watch.next_round
        if self._claim is None or self._claim[0] != number:
            self._claim = None
            self._commits_in_a_row = 0
            self._collectors.clear()  # a follower holds no tensors for closing
            self._holding.clear()
            attempt = await self._election.wait(number)
            if attempt is None:
                return
            self._claim = (number, attempt)
            if number > 0:
                # A predecessor may have died between a commit and the end of its sweep.
                await self._sweep_thoroughly(number - 1)
        if self._watch.progress.blocked is not None:
            raise self._watch.progress.blocked
        self._watch.seek("syncer", number)
        self._watch.undisputed = number if self._claim[1] == 1 else None
        state = asyncio.ensure_future(self._holding.read(number))
        try:
            closing = await self._collect(number, self._claim[1])
            if closing is not None and await state:
                await self._commit(closing)
        finally:
            state.cancel()
            await asyncio.gather(state, return_exceptions=True)
            del state  # break the cycle from its error to this frame, which keeps deltas alive
            self._watch.seek("syncer", None)
            self._watch.undisputed = None
            self._collectors.pop(number, None)

    # Collecting

    async def _collect(self, number: int, claim: int) -> Closing | None:
        """Collect snapshots until the round may close.

        Returns None if another node has committed the round, or if this node is stopping.
        """
        collector = self._collector(number)
        began, quorum_at, waiting = self._node.clock.now(), None, Waiting()
        while True:
            changed = self._watch.changed.next
            if self._watch.next_round != number:
                self._node.announce(RoundSuperseded(round=number))
                return None
            if self._stopping.is_set():
                return None
            if await collector.take_new():
                continue
            everyone = self._watch.roster.live <= collector.reported
            now = self._node.clock.now()
            if not may_close(len(collector.accepted), self._quorum_size, everyone=everyone):
                if everyone:
                    self._watch.forget_others(number)
                self._tell_if_it_waits(collector, waiting, now)
                quorum_at, pause = None, self._watch.poll_interval
            elif quorum_at is None:
                quorum_at = now
                await all_ended((self._look_around(collector), self._confirm_run(number)))
                continue
            else:
                ends = quorum_at + self._grace(collector)
                if everyone or now >= ends:
                    if not everyone:  # a poll requests only some of the snapshots
                        await self._watch.look_for_missing(number)
                        await collector.take_new()
                    if await collector.settle():
                        return Closing(collector, claim, quorum_at - began, now - quorum_at)
                    await self._watch.progress.read_next()
                    continue
                pause = ends - now
            await wait_or_sleep(self._node.clock, pause, changed, self._stopping)

    def _tell_if_it_waits(self, collector: Collector, waiting: Waiting, now: float) -> None:
        """Report a round that has snapshots and has long been held up by other learners."""
        step = max([self._watch.own_step_seconds, *collector.step_times()])
        patience = max(self._watch.overdue_seconds(), QUIET_STEPS * step)
        if collector.accepted and (not step or self._node.run.algorithm.overlap_steps is not None):
            patience = max(patience, QUIET_SECONDS)
        waited = waiting.overdue(now, patience) if collector.reported else None
        if waited is not None:
            event = RoundWaits(
                round=collector.number,
                seconds=waited,
                accepted=tuple(sorted(collector.accepted)),
                rejected=tuple(sorted(collector.rejected)),
                missing=tuple(sorted(self._watch.roster.live - collector.reported)),
                quorum_size=self._quorum_size,
            )
            self._node.announce(event)

    def _collector(self, number: int) -> Collector:
        """The collector of a round."""
        if number not in self._collectors:
            self._collectors[number] = Collector(self._node, number)
        return self._collectors[number]

    async def _look_around(self, collector: Collector) -> None:
        """Before closing, find other snapshots of the round, and learners that have just joined."""
        watch, number = self._watch, collector.number
        if len(collector.accepted) < self._quorum_size or self._is_beginning(number):
            await watch.list_snapshots(number)
            await watch.refresh_leases()
        else:
            await all_ended((watch.list_snapshots(number), watch.look_for_newcomers()))

    async def _confirm_run(self, number: int) -> bool:
        """Return False if the commit would go into a new run that has replaced this one."""
        follows = await _within(CHECK_SECONDS, self._follows_known(number))
        return await self._watch.confirm_run(doubted=follows is False)  # a slow answer is no reason

    async def _follows_known(self, number: int) -> bool:
        """Whether the mailbox holds the record before round ``number`` as this node knows it."""
        known = self._watch.progress.history.get(number - 1)
        return known is not None and known == await self._node.exchange.readable_round(number - 1)

    def _is_beginning(self, number: int) -> bool:
        """Whether the run has just started or restarted, so that its timing is not known yet."""
        known = self._watch.estimates
        # The first round's quorum time includes the nodes' startup. So the estimates are not used
        # until that round is no longer among the last ``RECENT`` rounds.
        return number - self._first_round <= RECENT or None in (
            known.step,
            known.quorum,
            known.sync,
        )

    def _grace(self, collector: Collector) -> float:
        number, poll_interval = collector.number, self._watch.poll_interval
        algorithm, estimates = self._node.run.algorithm, self._watch.estimates
        # Use the full gap even in the warmup: a slow learner may finish no step in a shorter one.
        gap = self._node.run.schedule.gap(number, least=math.inf)
        # A leaving learner publishes early, before the others poll for the round's snapshots.
        is_final = any(record.final for record in collector.accepted.values())
        longest = partial(first_grace_seconds, gap=gap, poll_interval=poll_interval)
        # A follower may still be downloading a commit, which takes no longer than making it did.
        # An outage may have lengthened that.
        download = min(max(self._syncs, default=0.0), self._watch.transfer_seconds)
        if self._is_beginning(number):
            return longest(collector.step_seconds() or estimates.step) + download
        known = map(self._watch.progress.history.get, range(number - RECENT, number))
        quorums = [record.quorum_seconds for record in known if record is not None]
        estimates = replace(
            estimates,
            quorum=outlived(estimates.quorum, quorums),
            sync=outlived(estimates.sync, self._syncs),
        )
        least = least_grace_seconds(estimates, gap=gap, poll_interval=poll_interval)
        # These options say that every step counts for more than time does.
        is_thorough = algorithm.flush_on_close and algorithm.overlap_steps == 0
        if (is_final or is_thorough) and self._awaits_regular(collector):
            # Use the shortest step time, because longer ones may include a pause for an evaluation.
            steps = filter(None, (estimates.step, *collector.step_times()))
            return max(longest(min(steps, default=None)) + download, least)
        if is_final:
            # A learner is waiting to leave, and no missing learner was in the last two rounds.
            return least
        grace = grace_seconds(
            estimates,
            gap=gap,
            in_flight=min(algorithm.in_flight, len(self._node.run.fragments)),
            overlap=algorithm.overlap_steps,
        )
        return max(grace, least)

    def _awaits_regular(self, collector: Collector) -> bool:
        """Whether a live learner from either of the last two rounds has not reported yet."""
        history = self._watch.progress.history
        missing = self._watch.roster.live - collector.reported
        last = filter(None, map(history.get, (collector.number - 1, collector.number - 2)))
        return any(part.learner in missing for record in last for part in record.participants)

    # Committing

    async def _commit(self, closing: Closing) -> None:
        """Merge, upload, create the record; then claim the next round and sweep.

        The next round's snapshots are collected while this commit uploads.
        """
        began = self._node.clock.now()
        number = closing.collector.number
        merged, enough = Flag(), Flag()
        early = asyncio.ensure_future(self._fill(number + 1, merged, enough))
        try:
            record, held = await self._committer.make(
                closing,
                # This attempt consumes the old state, even if it fails.
                self._holding.pop(closing.collector.fragment.index),
                self._estimates(closing),
                merged=merged,
            )
            is_old = closing.grace_seconds + self._node.clock.now() - began > TRUSTED_SECONDS
            if not await (self._confirm_run(number) if is_old else self._watch.confirm_run()):
                return
            stored = await self._node.exchange.commit(record)
            if self._watch.next_round == number:
                self._watch.progress.advance(stored)
            if _payload_keys(stored) != _payload_keys(record):
                self._holding.clear()
                self._node.announce(RoundSuperseded(round=number))
                return
            sync_seconds = self._node.clock.now() - began
            self._committed = (number, sync_seconds)
            self._syncs.append(sync_seconds)
            self._holding.put(record.fragment, held)
            # Report the stored record. It may be another closer's, with the same payloads as ours
            # but more snapshots.
            self._node.announce(_committed(stored, sync_seconds))
            self._claim = None
            if await self._election.claim_next(number + 1):
                self._claim = (number + 1, 1)
            await self._swept()
            sweep = self._failures.attempt("sweep", lambda: self._sweep(closing), number)
            self._sweeping = asyncio.ensure_future(sweep)
        except asyncio.CancelledError:
            early.cancel()
            raise
        finally:
            # Let the task finish: if it were cancelled, a half-folded snapshot would count twice.
            enough.set()
            await asyncio.gather(early, return_exceptions=True)

    async def _fill(self, number: int, merged: Flag, enough: Flag) -> None:
        """Wait for ``merged``, then collect the next round's snapshots until ``enough`` is set."""
        await wait_any(merged, enough)
        collector = self._collector(number)
        self._watch.seek("syncer, next round", number)
        while not enough.is_set():
            changed = self._watch.changed.next
            try:
                if await collector.take_new():
                    continue
            except Exception as error:
                # ``_collect`` retries these snapshots, and reports any error that persists.
                self._collectors.pop(number, None)
                self._node.announce(TaskFailed(task="fetch", error=in_words(error), round=number))
                break
            await wait_or_sleep(self._node.clock, self._watch.poll_interval, changed, enough)
        self._watch.seek("syncer, next round", None)

    def _estimates(self, closing: Closing) -> Estimates:
        """Update the timing averages of the last record with this round's measurements.

        A commit's sync time is known only after its record is stored. So it enters the next round's
        record, and only if the same node closes both rounds.
        """
        number = closing.collector.number
        old = self._watch.estimates
        last = self._committed
        sync = last[1] if last is not None and last[0] == number - 1 else None
        return Estimates(
            step=moving_average(old.step, closing.collector.step_seconds()),
            quorum=moving_average(old.quorum, closing.quorum_seconds),
            sync=moving_average(old.sync, sync),
        )

    async def _sweep(self, closing: Closing) -> None:
        """Delete the objects that the commit made unnecessary, by known keys or by listing.

        If this fails, a later sweep deletes what is left.
        """
        number, fragments = closing.collector.number, len(self._node.run.fragments)
        expired = self._watch.progress.history.get(number - 2 * fragments)
        keys = known_keys(
            number,
            claims=closing.claim,
            snapshots=sorted(closing.collector.reported),
            payloads=sorted(closing.collector.payload_keys),
            expired=expired,
        )
        self._commits_in_a_row += 1
        if expired is None and number >= 2 * fragments:  # committed before this node joined
            prefix = layout.blobs_round_prefix(number - 2 * fragments)
            found = await self._node.exchange.keys(prefix)
            keys += [key for key in found if stale(key, number, fragments)]
        await self._node.exchange.delete(keys)
        if self._watch.late_snapshots or self._commits_in_a_row % (4 * fragments) == 0:
            await self._sweep_thoroughly(number)
        if beats := self._watch.roster.silent_beats():
            await sweep_beats(self._node.exchange.mailbox, beats)
            await self._watch.refresh_leases()

    async def _sweep_thoroughly(self, number: int) -> None:
        """Sweep by listing, unless that would delete the payloads of a run that replaced ours."""
        follows = await _within(SWEEP_CHECK_SECONDS, self._follows_known(number))
        if not await self._watch.confirm_run(doubted=not follows):
            return
        began, fragments = self._node.clock.now(), len(self._node.run.fragments)
        # A commit's payloads stay for 2·P rounds, and 4·P rounds may lie between two sweeps.
        since = number - 6 * fragments - LISTED_ROUNDS if began < self._whole_sweep_at else 0
        await sweep_thoroughly(self._node.exchange, number, fragments, since)
        if since <= 0:
            self._whole_sweep_at = began + (self._node.clock.now() - began) / WHOLE_SHARE

    async def _swept(self) -> None:
        """Wait for the previous commit's sweep."""
        if self._sweeping is not None:
            await self._sweeping
            self._sweeping = None


async def _within[T](seconds: float, read: Awaitable[T]) -> T | None:
    """The result of ``read``, or None if it fails, so that a bad object holds up no round."""
    with suppress(TimeoutError, MailboxRefused, OSError):
        async with asyncio.timeout(seconds):
            return await read
    return None


def _payload_keys(record: RoundRecord) -> tuple[str, ...]:
    return tuple(ref.key for ref in record.payloads)


def _committed(record: RoundRecord, sync_seconds: float) -> RoundCommitted:
    return RoundCommitted(
        round=record.round,
        fragment=record.fragment,
        version=record.version,
        contributions=tuple(
            Contribution(learner=p.learner, steps=p.steps, tokens=p.tokens, weight=p.weight)
            for p in record.participants
        ),
        rejected=record.rejected,
        cosine=record.cosine,
        quorum_seconds=record.quorum_seconds,
        grace_seconds=record.grace_seconds,
        sync_seconds=sync_seconds,
    )
