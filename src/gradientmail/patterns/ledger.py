"""Gives the units of a shared queue out again if their node has died or left.

Claims stay for ever, so they cannot show which units are unfinished. Markers do. A node writes one
before it claims a unit, and deletes it when it has lost the claim or has marked the unit as done.
So every unfinished unit has a marker, and there are about as many markers as prefetched units.

A marker is an *orphan* if its holder has no live lease, has given the unit up, or was an earlier
process with this node's id. Whoever creates the claim of the next generation gets the unit. A claim
without a marker comes from a node without a session, and is never taken over.
"""

import asyncio
import math
import unicodedata
from collections import deque
from collections.abc import Iterable
from contextlib import suppress

from gradientmail.events.base import shown_names
from gradientmail.events.reporting import logger
from gradientmail.exchange import layout
from gradientmail.exchange.layout import Marker
from gradientmail.mailbox.blocking import Store
from gradientmail.patterns.claims import claim_next, claim_unit, is_held_by
from gradientmail.runtime.open_sessions import Peers

LONGEST_PAUSE = 10.0
"""A waiting node lists the markers at most this many seconds apart."""
IDLE_SECONDS = 600.0
"""A node stops waiting if neither a marker nor the run has changed for this long, and for two lease
timeouts. The holders may be waiting for it, such as at a barrier."""
WAITING = "the queue has no unit left, and waits in case one of these fails to finish its own: %s"


class Ledger:
    """One node's part in a queue. All but ``finish`` runs on the loop of ``store``."""

    def __init__(self, store: Store, units: Iterable[str], learner: str, peers: Peers) -> None:
        self._store, self._mailbox, self._clock = store, store.mailbox, store.clock
        self._learner, self._peers = learner, peers
        self._untaken = {layout.unit_name(unit): unit for unit in units}
        """By their names in keys, the units that this node may yet take."""
        self._pending: deque[str] | None = None
        """The units whose first claim this node has not tried."""
        self._own: dict[str, Marker] = {}
        self._finished: deque[str] = deque()
        self._orphans: deque[Marker] = deque()
        self._held: set[Marker] = set()
        """The markers of other live nodes, as of the last listing."""
        self._looked_at = -math.inf
        self._writing = asyncio.Lock()
        self._has_left = self._is_waiting = False

    async def next(self) -> str | None:
        """Claim a unit, an orphan first. None if there is none, and none to wait for."""
        await self._mark_done()
        if self._pending is None:
            listed = await self._mailbox.list(layout.QUEUE_DONE)
            done = {unicodedata.normalize("NFC", key) for key in listed}
            units = self._untaken.values()
            self._pending = deque(unit for unit in units if layout.done_key(unit) not in done)
        if self._clock.now() - self._looked_at > self._peers.lease_timeout / 4:
            await self._look()
        return (
            await self._next_orphan()
            or await claim_next(self._mailbox, self._pending, self._learner, self._take)
            or await self._await_orphan()
        )

    def finish(self, units: Iterable[str]) -> None:
        """Mark units as done in the background. If that fails, ``next`` raises the error."""
        self._finished.extend(units)
        self._store.submit(self._mark_done())

    def idle(self) -> None:
        """The loop has nothing to do. If that may last, later rounds must not drop its steps."""
        if self._is_waiting:
            self._peers.publish_ahead()

    async def leave(self) -> None:
        """Mark the finished units, and give up the others.

        Their markers stay: a listing that runs meanwhile could otherwise miss both keys.
        """
        self._has_left = True
        await self._mark_done()  # it waits for a claim that is under way
        keys = [layout.marker_key(marker, free=True) for marker in self._own.values()]
        await asyncio.gather(*(self._mailbox.put_if_absent(key, b"") for key in keys))

    async def _mark_done(self) -> None:
        async with self._writing:
            while self._finished:
                await self._mailbox.put_if_absent(layout.done_key(self._finished[0]), b"")
                await self._drop(self._finished[0])
                self._finished.popleft()

    async def _drop(self, unit: str) -> None:
        await self._mailbox.delete([layout.marker_key(self._own[unit])])
        del self._own[unit]

    async def _take(self, unit: str, generation: int = 0) -> bool:
        """Claim a generation of a unit; return whether this node is to work on it."""
        mailbox, learner, name = self._mailbox, self._learner, layout.unit_name(unit)
        async with self._writing:
            if self._has_left or name not in self._untaken:
                return False
            self._own[unit] = marker = Marker(learner, generation, name)
            await mailbox.put_if_absent(layout.marker_key(marker), b"")
            # The claim may be an earlier process's, and the unit finished or taken over since.
            if await claim_unit(mailbox, self._clock, unit, learner, generation):
                later = (layout.done_key(unit), layout.unit_key(unit, generation + 1))
                found = await asyncio.gather(*(is_held_by(mailbox, key, learner) for key in later))
                if all(one is None for one in found):
                    del self._untaken[name]
                    return True
            await self._drop(unit)
            return False

    async def _look(self) -> None:
        """List the markers, and sort them into orphans and those of live nodes."""
        self._looked_at = self._clock.now()
        parsed = map(layout.parse_marker_key, await self._mailbox.list(layout.QUEUE_OPEN))
        found = [one for one in parsed if one is not None and one[0].unit in self._untaken]
        markers = {marker for marker, _ in found}
        held = {one for one in markers if one.holder != self._learner}
        held -= {marker for marker, is_free in found if is_free}
        if not {one.holder for one in held} <= self._peers.live():
            # A holder may have joined since the session's last listing of the leases.
            with suppress(Exception):  # the session reports its store's failures
                await asyncio.wrap_future(self._peers.list_leases())
                live = self._peers.live()
                held = {one for one in held if one.holder in live}
        self._held = held
        self._orphans = deque(sorted(markers - held, key=lambda one: (one.generation, one.unit)))

    async def _next_orphan(self) -> str | None:
        while self._orphans and not self._has_left:
            orphan = self._orphans.popleft()
            if (unit := self._untaken.get(orphan.unit)) is None:
                continue
            # The holder may have lost its claim, or not made it yet. Making it in the holder's name
            # settles that, even if its own request is still on its way.
            holder, generation = orphan.holder, orphan.generation
            has_owned = await claim_unit(self._mailbox, self._clock, unit, holder, generation)
            is_taken = has_owned and await self._take(unit, generation + 1)
            if not self._has_left:  # else ``_take`` may not have tried
                keys = [layout.marker_key(orphan, free=free) for free in (False, True)]
                await self._mailbox.delete(keys)
            if is_taken:
                return unit
        return None

    async def _await_orphan(self) -> str | None:
        """Wait while other nodes hold units, and enough nodes train to close rounds."""
        peers, clock = self._peers, self._clock
        began = changed = clock.now()
        seen, has_told = None, False
        while True:
            await self._look()
            if unit := await self._next_orphan():
                self._is_waiting = False
                return unit
            await self._mark_done()
            holders = {one.holder for one in self._held}
            if not holders or len(holders) + bool(self._own) < peers.quorum_size:
                return None
            if seen != (seen := (self._held, len(self._own), peers.next_round())):
                changed = clock.now()
            if clock.now() - changed > max(IDLE_SECONDS, 2 * peers.lease_timeout):
                return None
            self._is_waiting = True
            if not (self._own or has_told):
                has_told = True
                logger.info(WAITING, shown_names(sorted(holders)))
            await clock.sleep(max(min((clock.now() - began) / 8, LONGEST_PAUSE), peers.poll))
