"""Detects whether a run has live nodes by changes in the mailbox, never by a wall clock."""

import asyncio
import math
from collections.abc import Callable

from gradientmail.commands.runs.learners import read_beats, timeout_of
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange

POLL_SECONDS = 1.0


class Liveness:
    """Detects live nodes by comparing a run's heartbeats and claims with those seen first."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._first: set[str] = set()

    async def watch(self, on_wait: Callable[[list[str], float], None]) -> list[str]:
        """Return the nodes with a lease at the first sign of life; none once all leases expire.

        ``on_wait`` gets the holders of leases, and the longest wait in seconds.
        """
        self._first = await read_signs(self._exchange)
        beats = await read_beats(self._exchange, sorted(self._first))
        if not beats:
            return []
        seconds = max(map(timeout_of, beats.values()))
        on_wait(list(beats), seconds)
        for _ in range(math.ceil(seconds / POLL_SECONDS)):
            await _pause()
            signs = await read_signs(self._exchange)
            if not _holders(signs):  # they have left meanwhile
                self._first = signs
                break
            if signs - self._first:
                return _holders(signs)
        return []

    async def newly_alive(self) -> list[str]:
        """The nodes with a lease, if there has been a sign of life since ``watch`` found none."""
        signs = await read_signs(self._exchange)
        return _holders(signs) if signs - self._first else []


async def read_signs(exchange: Exchange) -> set[str]:
    """The keys of the heartbeats, and of the claims, of which each commit brings a new one."""
    beats = filter(layout.parse_beat_key, await exchange.keys(layout.LEASES))
    return {*beats, *await exchange.keys(layout.CLAIMS)}


def _holders(keys: set[str]) -> list[str]:
    return sorted({learner for learner, _ in layout.beats_among(keys)})


async def _pause() -> None:
    await asyncio.sleep(POLL_SECONDS)
