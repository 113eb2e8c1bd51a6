"""Waits until a run is finished or abandoned. It watches for changes, and compares no clocks."""

import asyncio
from collections.abc import Callable

from gradientmail.commands.base import find_run, open_exchange
from gradientmail.commands.runs.overview import read_overview
from gradientmail.core.exchange import layout, node_ids
from gradientmail.core.syncer.run_discovery import find_manifest
from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.features.admission.liveness import USUAL_TIMEOUT, Liveness, timeout_of
from gradientmail.node.records import ExtendedExchange

POLL_SECONDS = 10.0
STALL_PATIENCES = 6
"""Heartbeats without rounds, and outages, are outlasted for this many times the patience."""


async def wait_for_end(url: str, patience: float, on_wait: Callable[[str], None]) -> bool:
    """Return True once the run has its final model, or False once no node trains it any more.

    Nodes get ``patience`` seconds to come back, and any time to begin the run. ``on_wait`` gets the
    reason for each failed poll. Raises if the manifest is unreadable, or if the store denies access
    before it has ever answered.
    """
    pause = min(POLL_SECONDS, patience / 4)
    watcher = _Watcher(url, patience, on_wait)
    has_answered = False
    while True:
        try:
            if (is_finished := await watcher.poll()) is not None:
                return is_finished
            has_answered = True
        except (MailboxUnavailable, MailboxRefused, OSError) as error:
            if isinstance(error, MailboxRefused | PermissionError) and not has_answered:
                raise
            watcher.without_signs = 0.0  # the nodes could not write either
            on_wait(str(error))
            if watcher.has_stalled:
                return False
        await asyncio.sleep(pause)
        watcher.count(pause)


class _Watcher:
    """Counts for how many seconds a run has shown no new round, and no sign of life at all."""

    def __init__(self, url: str, patience: float, on_wait: Callable[[str], None]) -> None:
        self._on_wait = on_wait
        self._url = url
        self._patience = patience
        self._exchange: ExtendedExchange | None = None
        self._signs: set[str] = set()
        self._has_begun = False
        self._without_rounds = 0.0
        self.without_signs = 0.0

    @property
    def has_stalled(self) -> bool:
        """Whether the wait for a round is over, whatever has prevented it."""
        return self._without_rounds >= STALL_PATIENCES * self._patience

    def count(self, seconds: float) -> None:
        """Count time that has passed, once the run has had a node."""
        if self._has_begun:
            self._without_rounds += seconds
            self.without_signs += seconds

    async def poll(self) -> bool | None:
        """Return whether the run is finished, or None to go on. A live run takes two listings."""
        exchange = self._exchange = self._exchange or await open_exchange(self._url)
        keys = await Liveness(exchange).signs()
        claims = set(filter(layout.parse_claim_key, keys))
        beats = {layout.beat_key(*beat) for beat in layout.beats_among(keys) if _trains(beat[0])}
        if claims - self._signs:
            self._without_rounds = 0.0
        if (claims | beats) - self._signs:
            self.without_signs = 0.0
        self._signs = claims | beats
        is_lively = beats and self.without_signs < min(self._patience, USUAL_TIMEOUT)
        if self._has_begun and is_lively and not self.has_stalled:
            return None
        return await self._judge(exchange)

    async def _judge(self, exchange: ExtendedExchange) -> bool | None:
        if await find_manifest(exchange) is None:
            self._on_wait(f"there is no run in {self._url} yet")
            return False if self.without_signs >= self._patience else None
        run = await find_run(exchange, self._url)  # it may have been deleted and begun again
        overview = await read_overview(exchange, run, now=0.0, recent=1)  # no heartbeat is old then
        self._has_begun |= overview.phase != "new"
        alive = [overview.fleet.beats[node.learner] for node in overview.learners if node.is_alive]
        without_nodes = self.without_signs - max(map(timeout_of, alive), default=0.0)
        if without_nodes >= self._patience or self.has_stalled:
            return overview.phase in ("finished", "left")
        if overview.phase == "finished" and without_nodes >= 0:
            # The nodes delete their leases first, and then agree on the last round.
            last = overview.records[-1] if overview.records else None
            is_sealed = await exchange.is_sealed(overview.newest + 1)
            if is_sealed or await exchange.has_ended_unsealed(last):
                return True
        return None


def _trains(learner: str) -> bool:
    return not node_ids.is_merger(learner)
