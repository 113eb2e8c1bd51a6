"""Leases: how a node (``learner``) shows that it is alive.

A node creates a numbered heartbeat (``beat``) at intervals and deletes its older ones.

If two processes have the same node id, the newer process keeps it, so that a restart is never
blocked. Each process writes its own random token into its heartbeats. Each heartbeat also lists the
tokens of the processes known to be older: the writer's predecessor, and those that the predecessor
listed. A process knows that it has been replaced if it finds its own token in such a list. It draws
the same conclusion if its last heartbeat is gone and it finds one of an unknown process.

Heartbeat numbers alone do not show which process is newer. Suppose that A is paused, B replaces it
and leaves, and C starts. B has deleted all heartbeats, so C begins at 1, below A's number. When A
wakes, it finds its last heartbeat gone and stops. If C sees A's higher number, C continues above
that number.

A killed process leaves its heartbeats behind. The aggregator's garbage collection (a cleanup)
deletes them once they have not changed for ``kept_seconds``. A process that was only paused for
that long continues with its next heartbeat. It must not mistake the deletion for a replacement. So
garbage collection first writes a *note* of the highest number that it deletes, and new leases begin
above the note.
"""

import asyncio
import itertools
import time
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import replace

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.lease_book import KEPT_SECONDS
from gradientmail.core.exchange.records import SMALL_LIMIT, Beat
from gradientmail.errors import ProtocolError
from gradientmail.mailbox.base import Mailbox, get_at_most

LAST_BEAT = layout.MAX_ROUND // 2
"""The highest valid beat number. Renewals never reach it, so a higher beat is garbage."""

LAST_FIRST = LAST_BEAT - 10**8
"""A lease's first beat has at most this number, to leave room for a hundred million renewals."""

LAST_SWEPT = LAST_BEAT // 2
"""A cleanup's note never exceeds this number, so that a garbage key cannot use up all numbers."""

MOST_OLDER = 64
"""A beat lists at most this many tokens of older processes. The oldest are dropped first."""

LONGEST_TOKEN = 64
"""A beat lists only tokens of up to this many characters, to stay within ``SMALL_LIMIT``."""

LOOK_AGAIN_SECONDS = 0.2
"""How often ``release`` looks for a first beat whose answer is late."""
MOST_LOOKS = 8
"""``acquire`` repeats its listing, up to this many times in all, while beats keep vanishing.

If the listing lags, or if another process renews meanwhile, a listed beat can be gone by the time
it is read.
"""


class Lease:
    """Writes the heartbeats that show this node to be alive, and deletes them when it leaves.

    It also detects a newer process with the same node id. It is used on the background thread.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        learner: str,
        token: str,
        observe: Callable[[Sequence[str]], None] | None = None,
        now: Callable[[], float] = time.monotonic,
        wall: Callable[[], float | None] = lambda: None,
        every: float | None = None,
        *,
        processes: tuple[str, ...] = (),
        timeout: float | None = None,
    ) -> None:
        """``token`` distinguishes this process from an earlier or later one of the same id.

        ``observe`` receives the keys of all leases whenever a renewal lists them. ``now`` is a
        monotonic clock in seconds. Beats carry the time from ``wall``, and the seconds ``every``
        between renewals. With ``processes``, they carry those and ``timeout``.
        """
        self._mailbox = mailbox
        self._learner = learner
        self._token = token
        self._observe = observe
        self._now = now
        self._wall = wall
        self._template = Beat(token, every=every, since=wall())
        if processes:
            self._template = replace(self._template, processes=processes, timeout=timeout)
        self._lock = asyncio.Lock()
        self._first_put: asyncio.Task[bool] | None = None
        self._older_tokens: tuple[str, ...] = ()
        self._checked_beat = 0
        """The number of this process's newest beat at its last check for a rival with its id."""
        self._checked_at = now()
        """The time of the last check for a rival."""
        self._checked_note = 0
        """The number in the cleanup's note at the last check for a rival."""
        self._released = False
        self._replaced = False
        self.deletion_error: Exception | None = None
        """The error of the last deletion of beats, if it failed. Renewals continue regardless."""
        self.beat = 0
        """The number of this process's newest heartbeat; 0 before its first."""
        self.had_vanished = False
        """Whether the last renewal found this process's previous beat gone."""

    async def acquire(self) -> None:
        """Write a beat with a higher number than this node's existing ones, and delete those.

        An older process with this id finds the beat when it renews. If the older process keeps
        taking the next number first, each retry skips more numbers.
        """
        taken = 0
        noted = 0
        lost_races = 0
        for look in itertools.count(1):
            keys = await self._mailbox.list(layout.beats_prefix(self._learner))
            numbers = sorted(number for number in self._own_numbers(keys) if number <= LAST_BEAT)
            others = [number for number in numbers if number != self.beat]
            found, gone = await self._read_beats(others[-MOST_OLDER:])
            if gone and look < MOST_LOOKS:
                continue  # another process may have renewed: list again for its new beat
            if self.beat and (max(numbers, default=0) <= self.beat or self._is_known_to(found)):
                self._record_check(noted)
                await self._remove(number for number in numbers if number < self.beat)
                return
            # This is the first try, or a paused process wrote a higher beat since the listing.
            self._count_as_older(found.values())
            # Read the note after the beats, since a cleanup writes its note before deleting beats.
            noted = max(_swept_numbers(await self._mailbox.list(layout.SWEPT)), default=0)
            first = max([*numbers, taken, noted]) + 1 + lost_races
            if first > LAST_FIRST and look < MOST_LOOKS:
                await self._remove(numbers)  # garbage: renewals never get that high
            elif await self._put_first(first):
                self.beat = first
            else:
                lost_races += 1
                taken = first  # skip this number even if the next listing lacks it

    async def _put_first(self, number: int) -> bool:
        """Like ``_put``, but go on after a cancellation, since the beat may land anyway."""
        self._first_put = asyncio.create_task(self._put(number))
        # After a cancellation nobody reads its error, and asyncio would log a traceback.
        self._first_put.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await asyncio.shield(self._first_put)

    async def renew(self) -> bool:
        """Write the next beat and delete older ones. Return False if another process has the id."""
        async with self._lock:
            number = self.beat + 1
            while number and not (self._released or self._replaced):
                number = await self._renew(number)
            return not self._replaced

    async def _renew(self, new: int) -> int:
        """Write the beat with the number ``new``; return the number to try next, or 0 when done.

        Another try is needed if the number was taken, or if an older process has a higher beat.
        """
        written = await self._put(new)
        if written:
            self.beat = new
        # List after the put, so that if two processes write at once, one sees the other. Listing
        # all nodes' leases costs the same, and the ``RunPoller`` can use the result.
        keys = await self._mailbox.list(layout.LEASES)
        if self._observe is not None:
            self._observe(keys)
        listed = sorted(
            number for number in self._own_numbers(keys) if number != new or not written
        )

        # Read only the newest beats: without permission to delete, they pile up. Always read our
        # previous beat, since a lagging listing may lack it, and read it last. A process that
        # replaces us first writes a beat that lists our token, and only then deletes our beat.
        previous = self._checked_beat
        to_read = listed[-MOST_OLDER:]
        if previous:
            to_read = [number for number in to_read if number != previous]
            to_read.append(previous)
        found, gone = await self._read_beats(to_read)
        others = {number: beat for number, beat in found.items() if beat.token != self._token}
        own = list(found.keys() - others.keys())
        lost = None if previous in own else previous
        self.had_vanished = bool(lost)
        noted = max(_swept_numbers(keys), default=0)

        if self._is_replaced(others, lost, noted):
            self._replaced = True
            if written:
                own.append(new)
            await self._remove(own)
            return 0  # if a beat remains, the newer process skips its number
        furthest = max(found, default=0)
        if furthest > self.beat or not written:
            self._count_as_older(beat for number, beat in others.items() if number > self.beat)
            return max(furthest, new) + 1
        self._record_check(noted)
        known = {*listed, *found}
        await self._remove(number for number in known if number < new and number not in gone)
        return 0

    def _is_replaced(self, others: Mapping[int, Beat], lost: int | None, noted: int) -> bool:
        """Whether one of ``others`` is a newer process.

        ``lost`` is the number of this process's last beat if that beat is gone, else None.
        ``noted`` is the number in the cleanup's note.
        """
        if self._is_known_to(others):
            return True
        unknown = {
            number: beat for number, beat in others.items() if beat.token not in self._older_tokens
        }
        if any(beat.after is None and number > self.beat for number, beat in unknown.items()):
            return True
        # After a cleanup of our last beat, only a process with a higher beat is newer. If something
        # else deleted it, any unknown process is newer.
        if lost is None or not unknown:
            return False
        return max(unknown) > lost or not self._may_be_swept(lost, noted)

    def _may_be_swept(self, lost: int, noted: int) -> bool:
        """Whether a cleanup may have deleted the last beat.

        A cleanup deletes only beats that have long been unchanged. It also increases the number in
        its note, to at least the highest beat number that it deletes.
        """
        silent = self._now() - self._checked_at
        return silent > KEPT_SECONDS / 2 and noted >= lost and noted > self._checked_note

    def _record_check(self, noted: int) -> None:
        self._checked_beat = self.beat
        self._checked_at = self._now()
        self._checked_note = noted

    def _is_known_to(self, beats: Mapping[int, Beat]) -> bool:
        """Whether one of these beats lists this process as older."""
        return any(self._token in (beat.after or ()) for beat in beats.values())

    def is_among(self, keys: Container[str]) -> bool:
        """Whether this process's newest beat is one of ``keys``."""
        return layout.beat_key(self._learner, self.beat) in keys

    async def release(self) -> None:
        """Delete this process's beats; those of a newer process with the same id stay.

        It waits for a running put, because a beat that lands after the listing would remain. The
        first beat may have landed while its answer is late, so it also looks during that wait.
        """
        async with self._lock:
            self._released = True
            while self._first_put is not None and not self._first_put.done():
                await self._remove_own()
                await asyncio.wait([self._first_put], timeout=LOOK_AGAIN_SECONDS)
            await self._remove_own()
            if self.deletion_error is not None:
                raise self.deletion_error

    async def _remove_own(self) -> None:
        numbers = self._own_numbers(await self._mailbox.list(layout.beats_prefix(self._learner)))
        found, _ = await self._read_beats(sorted(numbers)[-MOST_OLDER:])
        await self._remove(
            number for number, beat in found.items() if self._deletes_on_release(number, beat)
        )

    def _deletes_on_release(self, number: int, beat: Beat) -> bool:
        """Whether to delete this beat on leaving: it is this process's, or an older one's."""
        if beat.token == self._token:
            return True
        is_older = beat.token in self._older_tokens or beat.after is None
        return is_older and number < self.beat and not self._replaced

    def _own_numbers(self, keys: Iterable[str]) -> list[int]:
        """The numbers of this node's beats among ``keys``."""
        prefix = layout.beats_prefix(self._learner)
        beats = layout.beats_among(key for key in keys if key.startswith(prefix))
        return [number for _, number in beats]

    def _count_as_older(self, beats: Iterable[Beat]) -> None:
        """Add each beat's own token, and the tokens that it lists, to ``_older_tokens``."""
        tokens = [token for beat in beats for token in (beat.token, *(beat.after or ())) if token]
        known = dict.fromkeys([*tokens, *self._older_tokens])
        named = (token for token in known if token != self._token and len(token) <= LONGEST_TOKEN)
        self._older_tokens = tuple(itertools.islice(named, MOST_OLDER))

    async def _put(self, number: int) -> bool:
        """Create a beat, and return whether the key now holds this process's beat.

        An earlier try whose answer was lost may have created it. Garbage under the key is replaced.
        """
        key = layout.beat_key(self._learner, number)
        data = replace(self._template, after=self._older_tokens, at=self._wall()).to_bytes()
        if await self._mailbox.put_if_absent(key, data):
            return True
        try:
            found = await self._read(number)
        except ProtocolError:
            await self._remove((number,))
            return await self._mailbox.put_if_absent(key, data)
        return found is not None and found.token == self._token

    async def _read_beats(self, numbers: Iterable[int]) -> tuple[dict[int, Beat], set[int]]:
        """Read beats; return those found and the numbers of missing ones. Deletes garbage."""
        found: dict[int, Beat] = {}
        gone: set[int] = set()
        garbage: list[int] = []
        for number in numbers:
            try:
                beat = await self._read(number)
            except ProtocolError:
                garbage.append(number)
                continue
            if beat is None:
                gone.add(number)
            else:
                found[number] = beat
        await self._remove(garbage)
        return found, gone

    async def _read(self, number: int) -> Beat | None:
        key = layout.beat_key(self._learner, number)
        if number > LAST_BEAT:
            raise ProtocolError(f"{key} has a higher number than any valid beat")
        data = await get_at_most(self._mailbox, key, SMALL_LIMIT)
        return None if data is None else Beat.from_bytes(data)

    async def _remove(self, numbers: Iterable[int]) -> None:
        keys = [layout.beat_key(self._learner, number) for number in numbers]
        self.deletion_error = None
        try:
            if keys:
                await self._mailbox.delete(keys)
        except Exception as error:
            self.deletion_error = error


def _swept_numbers(keys: Iterable[str]) -> list[int]:
    """The numbers in the cleanup notes among ``keys``, ignoring any above ``LAST_SWEPT``."""
    parsed = (layout.parse_swept_key(key) for key in keys)
    return [number for number in parsed if number is not None and number <= LAST_SWEPT]


async def clean_beats(mailbox: Mailbox, beats: Sequence[str]) -> None:
    """Write a note of the highest number among these stale beats, then delete them.

    Only these keys are deleted. A beat written meanwhile has another number, and survives.
    """
    numbers = [number for _, number in layout.beats_among(beats) if number <= LAST_SWEPT]
    noted = _swept_numbers(await mailbox.list(layout.SWEPT))
    # Every cleanup increases the note's number, so that a paused process can detect the cleanup.
    furthest = min(max([*numbers, *(number + 1 for number in noted)], default=0), LAST_SWEPT)
    if furthest not in noted:
        await mailbox.put_if_absent(layout.swept_key(furthest), b"{}")
    older = [layout.swept_key(number) for number in noted if number < furthest]
    # Delete beats last. If this node dies, the remaining beats trigger another cleanup.
    await mailbox.delete([*older, *beats])
