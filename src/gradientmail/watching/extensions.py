"""Extends the leases of learners that renew less often than this node expects.

A beat states the seconds until the next one. So before a lease counts as expired, its beat is read,
and the lease gets twice that time. No beat is read while the leases are renewed in time.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from gradientmail.clock import Clock
from gradientmail.exchange import layout
from gradientmail.exchange.records import SMALL_LIMIT, Beat
from gradientmail.mailbox.base import Mailbox, get_at_most
from gradientmail.mailbox.retrying import optional_reads
from gradientmail.watching.roster import Roster

MOST_OLD_BEATS = 32
"""Of the beats from before this node joined, it reads at most this many. Most may be long dead."""
READ_SECONDS = 10.0
"""A lease is not extended if its beat cannot be read within this many seconds."""


async def extend_leases(
    beats: Mapping[str, int], roster: Roster, mailbox: Mailbox, clock: Clock, timeout: float
) -> None:
    """Read the ``beats`` that are older than this node's ``timeout``, and tell the lease book."""
    old = {who for who in beats if roster.is_silent_since_joining(who)}
    unread = set(sorted(old, key=lambda who: (who not in roster.present, who))[MOST_OLD_BEATS:])

    async def seconds_for(learner: str) -> float:
        key = layout.beat_key(learner, beats[learner])
        with suppress(Exception), optional_reads():
            async with asyncio.timeout(READ_SECONDS):
                data = await get_at_most(mailbox, key, SMALL_LIMIT)
            if data is None:  # renewed or released just now: the next listing shows which
                return 2 * timeout
            beat, wall = Beat.from_bytes(data), clock.wall()
            whole = 2 * (beat.every or 0.0)
            if learner in old and beat.at and wall:  # only its date tells how old it is
                return min(whole, timeout + beat.at + whole - wall)
            return whole
        return timeout

    read = sorted(beats.keys() - unread)
    found = dict(zip(read, await asyncio.gather(*map(seconds_for, read)), strict=True))
    for learner, number in beats.items():
        roster.book.allow(learner, number, found.get(learner, timeout))
