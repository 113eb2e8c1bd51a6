"""Tracks which rounds of a run are committed, by finding the newest records with few requests."""

import asyncio
from collections.abc import Awaitable, Callable

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import REPAIR, Exchange
from gradientmail.core.exchange.records import RoundRecord, expect_place
from gradientmail.errors import ProtocolError
from gradientmail.mailbox.base import Unreadable
from gradientmail.mailbox.retrying import optional_reads

AT_ONCE = 8
"""A node that catches up reads at most this many records concurrently."""
BEYOND = 64
"""The search for the newest valid record reads up to this many of the highest keys one by one."""


class CommitLog:
    """A node's copy of the recent round records, from which it knows each fragment's newest commit.

    Nodes never delete a round's record or skip a round number. Used on the background thread.
    """

    def __init__(
        self,
        exchange: Exchange,
        fragments: int,
        on_record: Callable[[RoundRecord], None] | None = None,
    ) -> None:
        """``on_record`` is called with every new record, in order."""
        self._exchange = exchange
        self._fragments = fragments
        self._on_record = on_record
        self.next_round = 0
        """The first round that is not committed, as far as this node knows."""
        self.history: dict[int, RoundRecord] = {}
        """Records by round. With P fragments, it holds the last P and up to 2P + 1 earlier ones."""
        self.blocked: ProtocolError | None = None
        """The error to report while an invalid object occupies the next round's key."""

    def newest(self, fragment: int) -> RoundRecord | None:
        """The newest record of a fragment, None before its first commit."""
        latest = self.next_round - 1
        return self.history.get(latest - (latest - fragment) % self._fragments)

    @property
    def latest(self) -> RoundRecord | None:
        """The record of the newest round; None before the run's first commit."""
        return self.history.get(self.next_round - 1)

    def advance(self, record: RoundRecord) -> None:
        """Add the next record, read from the mailbox or committed here."""
        expect_place(record, self.next_round, self._fragments)
        self._take_in(record)

    def merges(self, learner: str) -> bool:
        """Whether the newest round has merged a snapshot of the node ``learner``."""
        return self.latest is not None and self.latest.part_of(learner) is not None

    async def read_next(self, *, published_by: str = "") -> bool:
        """Poll once for the next record, and return whether it exists. Catch up if more follow.

        ``published_by`` is this node's id if it has a snapshot in the round. If the commit holds
        that, the node cannot be behind, which saves the request for a further record.

        Raises ``ProtocolError`` while an invalid object occupies the next record's key. If later
        rounds exist, that object is a damaged record, and this node skips it as soon as it can.
        """
        round_number = self.next_round
        try:
            found = await self._read_one()
        except ProtocolError as error:
            if await self._is_taken(round_number + 1, {}):
                await self.catch_up()
            if self.next_round > round_number:
                return True
            self.blocked = ProtocolError(
                f"{error}. No round can be committed until it is removed or restored"
            )
            raise self.blocked from None
        self.blocked = None
        if not found:
            return False
        # another record already exists
        if not self.merges(published_by) and await self._read_one():
            await self.catch_up()
        return True

    async def find_end(self) -> None:
        """Read up to the run's newest record, even if an earlier one is missing. For joining.

        It costs one more LIST. Raises ``ProtocolError`` if a fragment's newest record is gone.
        """
        await self.catch_up(listing=True)
        if self.latest and (error := self.latest.refusal()):
            raise error

    async def catch_up(self, *, listing: bool = False) -> None:
        """Find the newest record, and read the latest record of each fragment.

        An exponential search finds the last key in use. It takes about 2·log₂(n) GETs for n rounds,
        whereas a listing would page through all of them. The search may end at a damaged record or
        a stray object. In that case, or if ``listing`` is set, this method lists all later keys and
        takes the newest valid record among them.
        """
        found: dict[int, RoundRecord] = {}
        known = self.next_round - 1
        try:
            with optional_reads():
                last = await self._last_taken(found)
        except Unreadable:  # it is read again below if it is needed
            last = known
            listing = True
        if listing or last not in (known, *found):
            last = await self._newest_listed(max(found, default=known), found)
        wanted = range(max(self.next_round, last + 1 - self._fragments), last + 1)
        limit = asyncio.Semaphore(AT_ONCE)

        async def read(round_number: int) -> RoundRecord:
            async with limit:
                record = found.get(round_number) or await self._read(round_number)
            if record is None:
                key = layout.round_key(round_number)
                raise ProtocolError(f"{key} is missing, although later rounds exist. {REPAIR}")
            return record

        records = await asyncio.gather(*map(read, wanted), return_exceptions=True)
        for round_number, record in zip(wanted, records, strict=True):
            if isinstance(record, BaseException):
                raise record
            # This node's own commits may have come in meanwhile.
            if round_number >= self.next_round:
                self._take_in(record)

    async def _last_taken(self, found: dict[int, RoundRecord]) -> int:
        """The last round before an unused key. Adds the records that it reads to ``found``."""
        low = self.next_round - 1
        stride = 1
        while await self._is_taken(low + stride, found):
            low += stride
            stride *= 2
        return await _bisect_last(
            low, low + stride, lambda round_number: self._is_taken(round_number, found)
        )

    async def _newest_listed(self, last: int, found: dict[int, RoundRecord]) -> int:
        """List the rounds after ``last``; return the newest with a valid record, or ``last``."""

        async def is_readable(round_number: int) -> bool:
            return await self._is_taken(round_number, found) and round_number in found

        later = await self._exchange.rounds_from(last + 1)
        for round_number in reversed(later[-BEYOND:]):
            if await is_readable(round_number):
                return round_number
        # The highest keys are all stray objects beyond the end of the run. Bisect the lower keys to
        # find that end.
        rest = [last, *later[:-BEYOND]]
        end = await _bisect_last(0, len(rest), lambda index: is_readable(rest[index]))
        return rest[end]

    async def _is_taken(self, round_number: int, found: dict[int, RoundRecord]) -> bool:
        """Whether the key of a round is in use. Adds a valid record to ``found``."""
        try:
            record = await self._read(round_number)
        except ProtocolError:
            return True
        if record is not None:
            found[round_number] = record
        return record is not None

    async def _read(self, round_number: int) -> RoundRecord | None:
        record = await self._exchange.round(round_number)
        if record is not None:
            expect_place(record, round_number, self._fragments)
        return record

    async def _read_one(self) -> bool:
        round_number = self.next_round
        record = await self._read(round_number)
        if record is None:
            return False
        if round_number == self.next_round:  # else this node committed it meanwhile
            self._take_in(record)
        return True

    def _take_in(self, record: RoundRecord) -> None:
        self.history[record.round] = record
        self.next_round = record.round + 1
        oldest_kept = record.round - 3 * self._fragments
        for round_number in list(self.history):
            if round_number < oldest_kept:
                del self.history[round_number]
        if self._on_record is not None:
            self._on_record(record)


async def _bisect_last(low: int, high: int, holds: Callable[[int], Awaitable[bool]]) -> int:
    """Bisect for the last number at which ``holds`` is true.

    It must be true at ``low`` and false at ``high``.
    """
    while high - low > 1:
        middle = (low + high) // 2
        if await holds(middle):
            low = middle
        else:
            high = middle
    return low
