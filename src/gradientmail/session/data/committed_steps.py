"""Reclaims the grants of departed nodes, using the round records to see what they committed."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace

from gradientmail.errors import ProtocolError
from gradientmail.exchange import layout
from gradientmail.exchange.cursors import Cursor, Grant, read_cursor
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import RoundRecord
from gradientmail.session.data.spans import size_of, split, with_returned

SILENT_PERIODS = 3
"""A node that is in no commit for this many sync intervals is assumed to have stopped training."""


class CommittedSteps:
    """Reclaims the data that a departed node was granted, but whose steps were not committed.

    It finds the node's last committed step in the records of the rounds before ``end``.
    """

    def __init__(
        self, read: Callable[[int], Awaitable[RoundRecord | None]], fragments: int, end: int
    ) -> None:
        self._read = read
        self._fragments = fragments
        self._end = end
        self._periods: dict[int, list[RoundRecord]] = {}

    async def revoke(self, cursor: Cursor, grants: Collection[Grant]) -> Cursor:
        """Remove ``grants`` from ``cursor``, and free their positions unless fully committed."""
        for grant in grants:
            _, rest = split(grant.spans, await self._done(grant))
            cursor = with_returned(cursor, rest)
        return replace(cursor, grants=tuple(kept for kept in cursor.grants if kept not in grants))

    async def _done(self, grant: Grant) -> int:
        """Return how many of the grant's positions are committed in all fragments."""
        steps = [0] * self._fragments
        done = 0
        heard = grant.round // self._fragments
        period = max(heard - 1, 0)
        while period <= heard + SILENT_PERIODS and done < size_of(grant.spans):
            for record in await self._period(period):
                part = record.part_of(grant.learner)
                if part and part.merged_steps and record.round >= grant.since:
                    steps[record.fragment] = part.local_step
                    heard = max(heard, period)
            if all(steps):
                later = (min(steps) - grant.step) * grant.per_step
                done = grant.trained + round(min(max(later, -grant.trained), size_of(grant.spans)))
            period += 1
        return done

    async def _period(self, period: int) -> list[RoundRecord]:
        if period not in self._periods:
            first = period * self._fragments
            reads = map(self._read, range(first, min(first + self._fragments, self._end)))
            found = filter(None, await asyncio.gather(*reads))
            self._periods[period] = [
                record for record in found if record.fragment < self._fragments
            ]
        return self._periods[period]


async def cursors_at(
    exchange: Exchange, fragments: int, last: int, on_damage: Callable[[ProtocolError], None]
) -> dict[str, Cursor]:
    """Return each data set's cursor for a fork that starts from round ``last``."""
    commits = CommittedSteps(exchange.readable_round, fragments, last + 1)
    found = dict[str, Cursor]()
    keys = filter(None, map(layout.parse_cursor_key, await exchange.keys(layout.CURSORS)))
    for name, kind, number in sorted(keys, key=lambda key: (key[1] == "past", -key[2])):
        if name in found or (kind == "past" and number > last + 1):
            continue
        try:
            cursor = await read_cursor(exchange.mailbox, layout.cursor_key(name, number, kind))
        except ProtocolError as error:
            on_damage(error)
            continue
        if cursor is not None and cursor.round <= last + 1:
            found[name] = replace(await commits.revoke(cursor, cursor.grants), round=0)
    return found
