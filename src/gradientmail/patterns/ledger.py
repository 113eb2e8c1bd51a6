"""The protocol of ``shared_queue``: lends units of work to nodes, and reassigns unfinished ones.

A *unit* is one entry of the queue, such as a data file. A *reader* is one open queue, in a training
process or in a loader's worker. Readers coordinate through four kinds of small mailbox object:

- A *claim* gives a unit to one reader. It is never deleted.
- A *marker* shows that a unit is unfinished. A reader writes it before the claim. It is deleted if
  another reader wins the claim, or once the unit is finished or taken over.
- A *note* names the node that trains on a reader's units, or reports a unit as read. That node
  deletes the marker once its steps on the unit are committed (``session/queue_units.py``).
- A *start* shows that a reader has yielded a unit. An idle reader may create it first, and so takes
  away a unit that the other reader has only prefetched.

A marker is an *orphan* if its node has no live lease, or if its reader has given the unit up. Each
unit's claims are numbered, and the reader that creates the next one takes the orphan over.

If no session opens before a reader closes, the reader deletes its markers. No other node then gets
its units.

In case of doubt, a unit is trained on twice.
"""

import asyncio
import math
import os
import unicodedata
from collections import deque
from collections.abc import Iterable
from contextlib import suppress

from gradientmail.events.base import shown_names
from gradientmail.events.reporting import logger
from gradientmail.features.queues.keys import (
    QUEUE_DONE,
    QUEUE_OPEN,
    Marker,
    Note,
    done_key,
    marker_key,
    note_key,
    unit_key,
    unit_name,
    unit_start_key,
)
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.patterns.claims import claim_next, claim_unit, is_held_by
from gradientmail.patterns.fleet import Fleet, NodeIdentity
from gradientmail.patterns.survey import QueueSurvey, survey

SHORTEST_PAUSE = 0.05
"""A waiting reader at first pauses this many seconds between listings."""
LONGEST_PAUSE = 10.0
"""The pause between a waiting reader's listings grows up to this many seconds."""
IDLE_SECONDS = 600.0
"""A reader stops waiting if neither a marker nor the run has changed for this long, and for two
lease timeouts. The holders may be waiting for it, such as at a barrier."""
EARLY_UNITS = 256
"""A reader without a node keeps the markers of this many read units, in case a session opens."""
WAITING = "the queue is empty; waiting in case one of these nodes fails to finish its units: %s"


class Ledger:
    """Claims, finishes and gives up units of work for one open shared queue (a *reader*).

    It also takes over the units that other nodes fail to finish. Its coroutines run on the event
    loop of ``store``.
    """

    def __init__(
        self, store: BlockingMailbox, units: Iterable[str], learner: str, fleet: Fleet
    ) -> None:
        self._mailbox = store.mailbox
        self._clock = store.clock
        self._learner = learner
        self._fleet = fleet
        self.reader = f"{learner}_{os.urandom(6).hex()}"
        self._untaken = {unit_name(unit): unit for unit in units}
        """By their names in keys, the units that this reader may yet take."""
        self._pending: deque[str] | None = None
        """The units whose first claim this reader has not tried."""
        self._own: dict[str, Marker] = {}
        """The units that are prefetched or in hand."""
        self._started: set[Marker] = set()
        """The markers, also of others, whose units are known to have been yielded."""
        self._unreported: deque[Marker] = deque()
        """The units that were read to their end, and of which the node does not know yet."""
        self._noted_node: NodeIdentity | None = None
        """The node that this reader's notes have named last."""
        self._survey = QueueSurvey()
        self._surveyed_at = -math.inf
        self._writing = asyncio.Lock()
        self._has_left = False
        self.is_waiting = False

    # The reader's own units

    async def next(self) -> str | None:
        """Claim a unit, an orphan first. None if all are claimed."""
        await self.report()
        if self._fleet.node and self._clock.now() - self._surveyed_at > self._fleet.timeout / 4:
            await self._renew_survey()
        if self._pending is None:
            listed = await self._mailbox.list(QUEUE_DONE)
            taken = {unicodedata.normalize("NFC", key) for key in listed}
            taken |= {done_key(marker.unit) for marker in self._survey.resting}
            units = self._untaken.values()
            self._pending = deque(unit for unit in units if done_key(unit) not in taken)
        orphan = await self._take_over(self._survey.orphans)
        if orphan is not None:
            return orphan
        return await claim_next(self._mailbox, self._pending, self._learner, self._take)

    async def start(self, unit: str) -> bool:
        """Return whether a prefetched unit is still this reader's. If so, it stays that."""
        marker = self._own.get(unit)
        if marker is None or marker in self._started:
            return True
        self._started.add(marker)
        is_lent = self._noted_node or self._fleet.node or self._fleet.has_session()
        if not is_lent:
            return True
        return await self._put_start(marker, self._learner)

    async def forget(self, unit: str) -> None:
        """Give up a unit. Its marker stays, so this reader takes it again unless another has."""
        marker = self._own.pop(unit, None)
        if marker is not None:
            self._untaken[marker.unit] = unit
            self._started.discard(marker)

    def finish(self, unit: str, *, report: bool) -> Marker:
        """Record that a unit was read to its end, and return its marker. Any thread may call it.

        Without ``report``, the caller must tell the node.
        """
        marker = self._own.pop(unit)
        self._started.discard(marker)
        if report:
            self._unreported.append(marker)
        return marker

    async def report(self) -> None:
        """Find the reader's node, and tell it of the units that were read."""
        async with self._writing:
            if self._fleet.may_find_node() and (
                self._own or self._unreported or not self._has_left
            ):
                await self._fleet.refresh()
            node = self._fleet.node
            if node and node != self._noted_node:
                in_hand = self._started.intersection(self._own.values())
                for marker in in_hand.union(self._unreported):
                    await self._put_start(marker, self._learner)
                await self._put_note("open")
                self._noted_node = node
            most_unreported = 0 if node else EARLY_UNITS
            while len(self._unreported) > most_unreported:
                if node:
                    await self._put_note("read", self._unreported[0])
                elif not self._noted_node:
                    await self._mailbox.delete([marker_key(self._unreported[0])])
                self._unreported.popleft()

    async def seek_node(self) -> None:
        """Look for a session that opens after the queue, even if no unit is asked for."""
        began = self._clock.now()
        while not (self._noted_node or self._has_left):
            with suppress(Exception):  # ``next`` raises it
                await self.report()
            await self._pause(began)

    async def leave(self, *, failed: bool) -> None:
        """Give up the units that were not read to their end.

        Their markers stay: a listing that runs meanwhile could otherwise miss both keys.
        """
        self._has_left = True
        await self.report()  # it waits for a claim that is under way
        markers = [*self._own.values(), *self._unreported]
        if self._noted_node:
            keys = [marker_key(marker, free=True) for marker in markers]
            await asyncio.gather(*(self._mailbox.put_if_absent(key, b"") for key in keys))
            await self._put_note("left")
        elif markers and not failed:  # after a failure, a session may have been about to open
            await self._mailbox.delete(list(map(marker_key, markers)))

    async def _put_note(self, state: str, marker: Marker | None = None) -> None:
        node = self._fleet.node
        if node is not None:
            key = note_key(Note(*node, self.reader, state, marker))
            await self._mailbox.put_if_absent(key, b"")

    async def _put_start(self, marker: Marker, learner: str) -> bool:
        """Create a start; return whether it holds ``learner``. An empty one withdraws the unit."""
        key = unit_start_key(marker)
        is_new = await self._mailbox.put_if_absent(key, learner.encode())
        return is_new or bool(await is_held_by(self._mailbox, key, learner))

    async def _take(self, unit: str, generation: int = 0) -> bool:
        """Claim a generation of a unit; return whether this reader is to work on it."""
        mailbox = self._mailbox
        learner = self._learner
        name = unit_name(unit)
        async with self._writing:
            if self._has_left or name not in self._untaken:
                return False
            marker = Marker(self.reader, generation, name)
            self._own[unit] = marker
            await mailbox.put_if_absent(marker_key(marker), b"")
            # The claim may be an earlier process's, and the unit finished or taken over since.
            if await claim_unit(mailbox, self._clock, unit, learner, generation):
                later = (done_key(unit), unit_key(unit, generation + 1))
                found = await asyncio.gather(*(is_held_by(mailbox, key, learner) for key in later))
                if all(is_ours is None for is_ours in found):
                    del self._untaken[name]
                    return True
            await mailbox.delete([marker_key(marker)])
            del self._own[unit]
            return False

    # The units of others

    async def last(self, *, patient: bool) -> str | None:
        """For a reader with nothing to do, get one of the others' units. None at the queue's end.

        A ``patient`` reader waits while another node works on a unit. Any other cannot publish its
        node's steps meanwhile, so it leaves the rest to a node that it sees training.
        """
        await self.report()
        node = self._fleet.node
        if node is None or self._has_left:
            return None
        unit = await self._take_any()
        if unit is not None:
            return unit
        await self._put_note("idle")  # before the next listing, so that no two rely on each other
        try:
            unit = await self._wait(node.learner, patient=patient)
            if unit is not None:
                await self._mailbox.delete([note_key(Note(*node, self.reader, "idle"))])
            return unit
        finally:
            self.is_waiting = False

    async def _wait(self, node: str, *, patient: bool) -> str | None:
        """Wait for a unit that another node fails to finish; None once waiting is of no use."""
        fleet = self._fleet
        clock = self._clock
        began = clock.now()
        changed_at = began
        quorum_size = await fleet.quorum_size()
        training = await fleet.training(anew=True)
        while True:
            busy_before = self._survey.busy
            unit = await self._take_any()
            if unit is not None:
                return unit
            holders = set(self._survey.busy.values())
            # A worker that waits would block its loader, and with it the node's other workers.
            if len(holders) < quorum_size or node in holders or fleet.node is None:
                return None
            if holders & training and not patient:
                return None
            if training or self._survey.busy != busy_before:
                changed_at = clock.now()
            if clock.now() - changed_at > max(IDLE_SECONDS, 2 * fleet.timeout):
                return None
            if not self.is_waiting:
                self.is_waiting = True
                logger.info(WAITING, shown_names(sorted(holders)))
            await self._pause(began)
            training = await fleet.training()

    async def _pause(self, since: float) -> None:
        waited = self._clock.now() - since
        await self._clock.sleep(min(max(waited / 8, SHORTEST_PAUSE), LONGEST_PAUSE))

    async def _renew_survey(self) -> None:
        """List the markers and then the leases, so that each holder has joined before."""
        async with self._writing:
            self._surveyed_at = self._clock.now()
            keys = await self._mailbox.list(QUEUE_OPEN)
            await self._fleet.refresh()
            self._survey = survey(keys, self._untaken, self.reader, self._fleet.lives)
            if self._survey.garbage:
                await self._mailbox.delete(self._survey.garbage)
            if not self._survey.knows_reader:  # another has taken this node for dead
                await self._put_note("open")

    async def _take_any(self) -> str | None:
        """Take a unit that no node works on. Start it at once, or others could take it back."""
        await self._renew_survey()
        seen = self._survey
        prefetched = deque(reversed(seen.busy))
        while True:
            unit = await self._take_over(seen.orphans)
            if unit is None:
                unit = await self._take_over(prefetched, unless_started=True)
            if unit is None:
                unit = await self._take_over(seen.strays)
            if unit is None:
                return None
            if await self.start(unit):
                return unit
            await self.forget(unit)

    async def _take_over(
        self, markers: deque[Marker], *, unless_started: bool = False
    ) -> str | None:
        """Remove markers from the front until the unit of one is this reader's."""
        while markers and not self._has_left:
            marker = markers.popleft()
            unit = self._untaken.get(marker.unit)
            generation = marker.generation
            if unit is None or (unless_started and marker in self._started):
                continue
            # The holder may have lost its claim, or not made it yet. Making it in the holder's name
            # settles that, even if its own request is still on its way.
            has_owned = await claim_unit(
                self._mailbox, self._clock, unit, marker.learner, generation
            )
            is_taken = False
            if has_owned:
                is_withdrawn = await self._put_start(marker, "")
                if unless_started and not is_withdrawn:
                    self._started.add(marker)
                    continue
                is_taken = await self._take(unit, generation + 1)
            if not self._has_left:  # else ``_take`` may not have tried
                keys = [marker_key(marker, free=free) for free in (False, True)]
                await self._mailbox.delete(keys)
            if is_taken:
                return unit
        return None
