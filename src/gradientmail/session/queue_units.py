"""Marks a shared queue's units of work as finished once the steps on them are committed.

The code that reads a queue knows only when it has finished reading a unit, and may exit before the
commits arrive. So it notifies the session: by a call if it runs on the training thread, and
otherwise by a *note*, an empty object in the mailbox. ``patterns/ledger.py`` has the rest of the
protocol.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from gradientmail.features.queues.keys import (
    Marker,
    Note,
    done_key,
    marker_key,
    note_key,
    notes_prefix,
    parse_note_key,
)
from gradientmail.node.running_node import JobNode

LOOKAHEAD_STEPS = 2
"""A trainer prefetches, so it trains on a unit's last batch up to this many steps later."""
WORKER_STEPS = 4
"""Each ``DataLoader`` worker adds this many steps to that, as it prefetches two batches."""
LISTING_SHARE = 1 / 16
"""Notes are listed at intervals of this fraction of the training time, up to ``lease_every``."""
DROPPED_SHARE = 0.25
"""A whole unit is reassigned if more than this fraction of its steps is never committed."""


class PendingUnits:
    """Tracks the units of work from a ``shared_queue`` until the steps on them are committed.

    A unit, such as a data file, counts as finished only then. Otherwise it goes to another node.
    The training thread calls ``add`` and ``idle``, and all else runs on the background thread.
    """

    def __init__(self, node: JobNode, notify: Callable[[Callable[[], None]], None]) -> None:
        """``notify`` schedules a function on the background thread."""
        syncer = node.syncer
        self._node = node
        self._mailbox = syncer.exchange.mailbox
        self._settings = syncer.settings
        self._clock = syncer.context.clock
        self._shared_state = node.shared_state
        self._job = node.job
        self._counts = node.job.counts
        self._notify = notify
        self._joined_at = node.shared_state.rounds_seen
        self._prefix = notes_prefix(syncer.settings.learner, syncer.token)
        self._last_steps: dict[Marker, int] = {}
        """For each unit, the last step that may train on it."""
        self._steps: dict[Marker, tuple[int, int]] = {}
        """For each unit, the steps at which reading it started and finished."""
        self._newest: dict[str, tuple[int, int]] = {}
        """For each reader, the steps at which reading its last unit started and finished."""
        self._notes: list[Note] = []
        self._lock = asyncio.Lock()

    def _note_queue(self) -> None:
        """Record that a queue feeds this node, so that all its steps must be committed."""
        self._job.needs_all_steps = True
        self._job.shares_data = True

    def add(self, marker: Marker) -> None:
        """Record that the training thread has finished reading a unit."""
        self._note_queue()
        self._notify(partial(self._note_read, marker, self._counts.step, LOOKAHEAD_STEPS))

    def _note_read(self, marker: Marker, step: int, ahead: int) -> None:
        """Record a unit's step range. Units reported at the same step share one range."""
        first_step = self._counts.resumed_at
        begun, ended = self._newest.get(marker.holder, (first_step, first_step))
        if step > ended:
            begun = ended
            ended = step
        self._steps[marker] = begun, ended
        self._newest[marker.holder] = begun, ended
        self._last_steps[marker] = step + ahead

    def _is_dropped(self, marker: Marker) -> bool:
        after, last = self._steps[marker]
        return self._counts.dropped_among(after, last) > DROPPED_SHARE * (last - after)

    def idle(self, reader: str | None) -> None:
        """Publish all steps while ``reader`` waits at its queue's end. None ends the wait."""
        self._job.is_idle = reader is not None
        if reader is not None and not self._node.learner.has_left:
            self._note_queue()
            self._notify(partial(self._end_units, reader, self._counts.step))
            self._node.learner.publish_ahead()

    def _end_units(self, reader: str, step: int) -> None:
        for marker, last_step in self._last_steps.items():
            if marker.holder == reader:
                self._last_steps[marker] = min(last_step, step)

    async def run(self) -> None:
        """Poll for notes until the node ends. Without a queue, the interval keeps doubling."""
        clock = self._clock
        counts = self._counts
        settings = self._settings
        began = None
        listed_step = counts.step
        due = 0.0
        while True:
            await clock.sleep(max(settings.steady_poll, 0 if self._job.needs_all_steps else 0.1))
            if self._shared_state.failure is not None:  # the mailbox may hold another run
                return
            with suppress(Exception):  # the next turn retries, and other tasks report the store
                now = clock.now()
                if counts.step != listed_step and now >= due:
                    began = began or now
                    listed_step = counts.step
                    pause = (now - began) * (LISTING_SHARE if self._job.needs_all_steps else 1)
                    due = now + min(pause, settings.lease_every)
                    await self._list()
                await self._settle()

    async def close(self) -> None:
        """Mark the committed units as finished. The others are freed when the lease is deleted."""
        await self._list()
        noted = {note.marker for note in self._notes}
        # If no step has followed the request for the next unit, nothing was fetched early.
        just_now = self._counts.step + LOOKAHEAD_STEPS
        ended = {
            marker.holder
            for marker, last_step in self._last_steps.items()
            if last_step == just_now and marker not in noted
        }
        if not self._job.is_stopping():
            ended |= {note.reader for note in self._notes if note.state == "idle"}
        for reader in ended:
            self._end_units(reader, self._counts.step)
        await self._settle()

    async def _list(self) -> None:
        async with self._lock:
            keys = await self._mailbox.list(self._prefix)
            notes = list(filter(None, map(parse_note_key, keys)))
            self._notes = notes
            if notes:
                self._note_queue()
            ahead = LOOKAHEAD_STEPS + WORKER_STEPS * len({note.reader for note in notes})
            for marker in filter(None, (note.marker for note in notes)):
                if marker not in self._last_steps:
                    self._note_read(marker, self._counts.step, ahead)

    def _round_counting(self, step: int) -> int:
        """Return the first round whose ``samples`` include this node's ``step``.

        A fork continues counting from its round's samples. If it reread that step's unit, it would
        reach its length before the last units.
        """
        for record in self._job.records:
            part = record.part_of(self._settings.learner)
            if part and record.round > self._joined_at and part.local_step >= step:
                return record.round
        return self._shared_state.rounds_seen

    async def _settle(self) -> None:
        """Mark units as finished or free, then delete their obsolete markers and notes."""
        async with self._lock:
            committed_step = self._counts.committed()
            read = self._last_steps
            dropped = set(filter(self._is_dropped, read))
            done = {marker for marker, last in read.items() if last <= committed_step} - dropped
            put = self._mailbox.put_if_absent
            bodies = {marker: str(self._round_counting(read[marker])).encode() for marker in done}
            settled = done | dropped
            await asyncio.gather(
                *(put(done_key(marker.unit), bodies[marker]) for marker in done),
                *(put(marker_key(marker, free=True), b"") for marker in dropped),
            )
            gone = {note.reader for note in self._notes if note.state == "left"}
            gone -= {marker.holder for marker in self._last_steps.keys() - settled}
            served = {note for note in self._notes if note.marker in settled or note.reader in gone}
            if done or served:
                await self._mailbox.delete([*map(marker_key, done), *map(note_key, served)])
            self._notes = [note for note in self._notes if note not in served]
            for marker in settled:
                del self._last_steps[marker], self._steps[marker]
