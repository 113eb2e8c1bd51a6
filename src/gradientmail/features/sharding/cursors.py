"""The cursor of data sharding: records of which ranges of a dataset the nodes have claimed.

The records form a chain, and each is created once. The newest record holds the whole state. To
change it, a node creates the next one. A node that was paused may create a key again that has been
garbage-collected. No listing takes that for the newest, so it only repeats some examples.

Only ``gradientmail fork`` reads the *past* records, which are copies of the chain's last one in
each sync interval. A copy stays as long as the run keeps a model that it belongs to.
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, Self

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.fields import (
    annotated,
    any_text,
    boolean,
    canonical,
    free_object,
    integer,
    pair,
    parse,
    sequence,
)
from gradientmail.core.exchange.records import ROUND_LIMIT
from gradientmail.errors import ProtocolError
from gradientmail.features.job.holdings import Goal
from gradientmail.features.sharding.keys import cursor_key, cursor_prefix, parse_cursor_key
from gradientmail.mailbox.base import Mailbox, get_at_most
from gradientmail.upgrade import records as upgrade
from gradientmail.utils.spans import Span, Spans, without

RETAINED = 8
"""Garbage collection leaves this many records, so that an older one can replace a damaged one."""
MOST_RETURNED = 256
"""A cursor keeps at most this many returned spans. Streams leave spans that nobody reclaims."""
MOST_SWEPT = 100
"""At most this many past records are deleted at once, since the node's next claim waits for it."""

_Count = Annotated[int, integer()]
_Round = Annotated[int, integer(0, layout.MAX_ROUND)]
_span = pair(integer(), integer())
_Spans = Annotated[Spans, sequence(_span)]


@dataclass(frozen=True, slots=True)
class Grant:
    """The positions in a dataset's ordering that one data loop of a node has claimed.

    It lists only those whose training is not committed yet.
    """

    learner: Annotated[str, any_text]
    token: Annotated[str, any_text]
    """The token of the node's lease."""
    loop: _Count
    """Numbers the loops over data in that session."""
    spans: _Spans
    """The positions, in the order of reading."""
    pace: Annotated[Mapping[str, Any] | None, free_object] = None
    """In a run that had no ledger then, what ``upgrade/grants.py`` needs."""


@dataclass(frozen=True, slots=True)
class Cursor:
    """The state of one dataset's sharding: which positions in its ordering are handed out.

    Each position before ``end`` is in a node's grant, has been returned unread, or is done. The
    cursor only divides the work: the run's ledger says what has been trained.
    """

    end: _Count
    round: _Round = 0
    """The round that was open when the record was written."""
    returned: _Spans = ()
    grants: Annotated[tuple[Grant, ...], sequence(annotated(Grant))] = ()
    last_pass: Annotated[tuple[int, Span] | None, pair(integer(), _span)] = None
    """The number of the newest pass of a stream or a sampler that a node has read to its end, and
    the numbers of its batches at the cursor's first batch size. Nodes may leap there."""
    equal_passes: Annotated[bool, boolean] = False
    """Whether a node has seen the stream's second pass begin like its first."""
    apart: Annotated[tuple[tuple[int, int], ...], sequence(pair(integer(1), integer(1)))] = ()
    """The loaders that began beside this data, but were not drawn one for one with it. They are
    numbered from 1 as they began. Each has the number of the first that it is still a pair of."""
    start: Annotated[int | None, integer()] = None
    """The position at which the cursor began."""
    stop: Annotated[int | None, integer()] = None
    """Where the job ends, if that is known. Nothing is handed out beyond it."""
    goal: Annotated[Goal | None, annotated(Goal)] = None
    """The job's positions, if it trains on whole epochs of this data."""

    def __post_init__(self) -> None:
        """Refuse empty spans."""
        for spans in (self.returned, *(grant.spans for grant in self.grants)):
            if any(start >= stop for start, stop in spans):
                raise ValueError("a span does not end after its start")

    def freeing(self, spans: Spans, held: Spans) -> Self:
        """Return the cursor with ``spans`` free again, but none that the run has ``held``."""
        return replace(self, returned=without(self.returned + spans, held)[-MOST_RETURNED:])


_read = annotated(Cursor)


async def read_cursor(mailbox: Mailbox, key: str) -> Cursor | None:
    """The record under ``key``; None if it is gone. Raises ``ProtocolError`` if it is damaged."""
    data = await get_at_most(mailbox, key, ROUND_LIMIT)
    return None if data is None else _read(upgrade.cursor(parse(data, key, ROUND_LIMIT)), key)


class Chain:
    """Reads, appends and garbage-collects the cursor records of one dataset.

    Call ``newest`` before each ``append``.
    """

    def __init__(self, mailbox: Mailbox, name: str, fragments: int) -> None:
        self._mailbox = mailbox
        self._name = name
        self._fragments = fragments
        self._numbers: list[int] = []
        self._previous: Cursor | None = None
        self._past: list[int] = []
        """The rounds of the past records that the last garbage collection has left."""

    async def newest(self, on_damage: Callable[[ProtocolError], None]) -> Cursor | None:
        """The newest sound record; None if there is none."""
        self._numbers = await self._list("chain", min(self._numbers, default=0))
        self._previous = None
        for index in reversed(self._numbers):
            try:
                key = cursor_key(self._name, index)
                self._previous = await read_cursor(self._mailbox, key)
            except ProtocolError as error:
                on_damage(error)
            if self._previous is not None:
                break
        return self._previous

    async def append(self, cursor: Cursor) -> bool:
        """Create the next record; False if another node has done so first."""
        key = cursor_key(self._name, max(self._numbers, default=-1) + 1)
        if await self._mailbox.put_if_absent(key, canonical(cursor)):
            return True
        try:  # the answer to an earlier attempt may have been lost
            return await read_cursor(self._mailbox, key) == cursor
        except ProtocolError:
            return False

    async def clean(self, appended: Cursor, fork_rounds: Sequence[int]) -> None:
        """Copy the last record of a finished sync interval, and delete old records and copies.

        A fork may begin after any of ``fork_rounds``, or after any round later than those.
        """
        previous = self._previous
        fragments = self._fragments
        if previous and previous.round // fragments < appended.round // fragments:
            key = cursor_key(self._name, previous.round, "past")
            await self._mailbox.put_if_absent(key, canonical(previous))
        if len(self._numbers) >= 2 * RETAINED:
            old = self._numbers[:-RETAINED]
            await self._mailbox.delete([cursor_key(self._name, index) for index in old])
            await self._clean_past(fork_rounds)

    async def _clean_past(self, fork_rounds: Sequence[int]) -> None:
        past = self._past + await self._list("past", max(self._past, default=-1) + 1)
        # A fork reads the newest copy that was written before the next round had closed.
        needed = {bisect_right(past, fork_round + 1) - 1 for fork_round in fork_rounds}
        stale = [past[index] for index in range(max(needed)) if index not in needed][:MOST_SWEPT]
        if stale:
            await self._mailbox.delete(
                [cursor_key(self._name, round_number, "past") for round_number in stale]
            )
        self._past = sorted(set(past).difference(stale))

    async def _list(self, kind: str, first: int) -> list[int]:
        """The records' numbers from ``first`` on. A versioned bucket lists deleted keys slowly."""
        after = cursor_key(self._name, first - 1, kind) if first else ""
        keys = await self._mailbox.list(cursor_prefix(self._name, kind), after=after)
        return [found[2] for found in map(parse_cursor_key, keys) if found]
