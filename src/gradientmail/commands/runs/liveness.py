"""Detects whether a run has live nodes by changes in the mailbox, never by a wall clock."""

import asyncio
import math
from collections.abc import Callable

from gradientmail.commands.runs.learners import read_beats
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.lease_book import KEPT_SECONDS
from gradientmail.exchange.records import Beat

POLL_SECONDS = 1.0
USUAL_TIMEOUT = 120.0
"""The ``lease_timeout`` of a node whose heartbeat names none."""


class Liveness:
    """Detects live nodes by comparing a run's heartbeats and claims with those seen first."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._first: set[str] = set()

    async def watch(self, on_wait: Callable[[list[str], float], None]) -> list[str]:
        """Return the nodes with a lease at the first sign of life; none once all leases expire.

        ``on_wait`` gets the holders of leases, and the longest wait in seconds.
        """
        self._first = await self._signs()
        beats = await read_beats(self._exchange, sorted(self._first))
        if not beats:
            return []
        seconds = max(map(_timeout, beats.values()))
        on_wait(list(beats), seconds)
        for _ in range(math.ceil(seconds / POLL_SECONDS)):
            await _pause()
            signs = await self._signs()
            if not _holders(signs):  # they have left meanwhile
                self._first = signs
                break
            if signs - self._first:
                return _holders(signs)
        return []

    async def newly_alive(self) -> list[str]:
        """The nodes with a lease, if there has been a sign of life since ``watch`` found none."""
        signs = await self._signs()
        return _holders(signs) if signs - self._first else []

    async def _signs(self) -> set[str]:
        """Heartbeats may be a minute apart, but each commit brings a new claim."""
        beats = filter(layout.parse_beat_key, await self._exchange.keys(layout.LEASES))
        return {*beats, *await self._exchange.keys(layout.CLAIMS)}


def _holders(keys: set[str]) -> list[str]:
    return sorted({learner for learner, _ in layout.beats_among(keys)})


def _timeout(beat: Beat) -> float:
    return min(max(beat.timeout or USUAL_TIMEOUT, 2 * (beat.every or 0.0)), KEPT_SECONDS)


async def _pause() -> None:
    await asyncio.sleep(POLL_SECONDS)
