"""Detects whether a run has live nodes by changes in the mailbox, never by a wall clock."""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress

from gradientmail.core.exchange import layout, node_ids
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.lease_book import KEPT_SECONDS
from gradientmail.core.exchange.records import Beat
from gradientmail.events.base import shown_learners, shown_seconds
from gradientmail.events.reporting import inform
from gradientmail.mailbox.base import Unreadable
from gradientmail.mailbox.retrying import optional_reads
from gradientmail.utils.process_marks import was_killed

POLL_SECONDS = 1.0
USUAL_TIMEOUT = 120.0
"""The seconds for which a heartbeat that states no timeout keeps its lease alive."""


class Liveness:
    """Detects live nodes by comparing a run's heartbeats and claims with those seen first."""

    def __init__(self, exchange: Exchange, *, only_training: bool = False) -> None:
        """With ``only_training``, ignore dedicated aggregators, and the claims that they make."""
        self._exchange = exchange
        self._only_training = only_training
        self._first: set[str] = set()
        self._ignored: set[str] = set()

    async def ignore_dead(self, learner: str) -> None:
        """Ignore processes that were killed on this machine, and the one that ``learner`` replaces.

        A heartbeat that comes later counts again.
        """
        keys = await self._exchange.keys(layout.LEASES)
        beats = await read_beats(self._exchange, keys)
        dead = {node for node, beat in beats.items() if beat.token and was_killed(beat.token)}
        prefixes = tuple(map(layout.beats_prefix, {learner, *dead}))
        self._ignored = {key for key in keys if key.startswith(prefixes)}

    async def signs(self) -> set[str]:
        """Return the keys of the heartbeats, and of the claims, which each commit adds to."""
        beats = set(filter(layout.parse_beat_key, await self._exchange.keys(layout.LEASES)))
        if self._only_training:
            mergers = tuple(map(layout.beats_prefix, filter(node_ids.is_merger, _holders(beats))))
            return {key for key in beats - self._ignored if not key.startswith(mergers)}
        return {*beats, *await self._exchange.keys(layout.CLAIMS)} - self._ignored

    async def watch(self, tell: Callable[[str], None] = inform) -> list[str]:
        """Return the nodes with a lease at the first sign of life; none once all leases expire.

        If it has to wait, ``tell`` gets a line that says so.
        """
        self._first = await self.signs()
        beats = await read_beats(self._exchange, sorted(self._first))
        if not beats:
            return []
        seconds = max(map(timeout_of, beats.values()))
        nodes = shown_learners(list(beats))
        tell(f"waiting up to {shown_seconds(seconds)} for a heartbeat of {nodes}")
        for _ in range(math.ceil(seconds / POLL_SECONDS)):
            await _pause()
            signs = await self.signs()
            if not _holders(signs):  # they have left meanwhile
                self._first = signs
                break
            if signs - self._first:
                return _holders(signs)
        return []

    async def newly_alive(self) -> list[str]:
        """The nodes with a lease, if there has been a sign of life since ``watch`` found none."""
        signs = await self.signs()
        return _holders(signs) if signs - self._first else []


async def read_beats(exchange: Exchange, keys: Sequence[str]) -> dict[str, Beat]:
    """The newest heartbeat of each node that has one among ``keys``; empty if it is unreadable."""
    newest = dict(sorted(layout.beats_among(keys)))

    async def read(learner: str) -> Beat:
        with suppress(Unreadable), optional_reads():
            return await exchange.beat(layout.beat_key(learner, newest[learner])) or Beat()
        return Beat()

    return dict(zip(newest, await asyncio.gather(*map(read, newest)), strict=True))


def timeout_of(beat: Beat) -> float:
    """The seconds for which a heartbeat keeps its lease alive."""
    return min(max(beat.timeout or USUAL_TIMEOUT, 2 * (beat.every or 0.0)), KEPT_SECONDS)


def _holders(keys: set[str]) -> list[str]:
    return sorted({learner for learner, _ in layout.beats_among(keys)})


async def _pause() -> None:
    await asyncio.sleep(POLL_SECONDS)
