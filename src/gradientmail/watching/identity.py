"""Notices that a run was deleted, and that another one was created in its place.

The manifest tells the runs apart, but it is large. So a node reads it again only if it has a
reason: one of its objects has vanished, it was suspended or cut off, or a record is unexpected.
Until the node notices, the new run refuses its records, because they name the old run.
"""

import asyncio
from collections.abc import Callable

from gradientmail.clock import Clock
from gradientmail.errors import MailboxRefused, ProtocolError
from gradientmail.events import Event, MailboxCaution
from gradientmail.exchange.exchange import Exchange

UNUSED_CLAIM = 999
"""No round needs this many claims, so a read of this one only shows that the store answers."""
READ_SECONDS = 20.0
"""The manifest counts as unreadable if a store that answers does not serve it in this time.
A second read must confirm that before a warning, since the store may have become busy again."""
REFUSALS = 3
"""It also counts as unreadable after this many errors in a row: a store's refusal may pass."""
REST_SECONDS = 600.0
"""After a timeout, the manifest is not read for this long, since each try holds up a round."""

REPLACED = (
    "this session's run was deleted, and another run was created in its place. The session "
    "publishes nothing more, and the model keeps its parameters: save them if you need them"
)
ADVICE = (
    "put it back from a copy, or save the model after this session and begin a new run from it. If "
    "the run was deleted on purpose, stop this node"
)
BUSY_ADVICE = "the store may only be busy. If gradientmail status cannot read it later either"


class RunIdentity:
    """Compares the mailbox's run with the one that this node joined. Used on the loop's thread."""

    def __init__(self, exchange: Exchange, clock: Clock, announce: Callable[[Event], None]) -> None:
        self._exchange, self._clock = exchange, clock
        self._announce = announce
        self._in_doubt = self._has_warned = False
        self._errors, self._rests_until = 0, -float("inf")
        self.on_replaced: Callable[[], None] = lambda: None
        """Called whenever a check finds another run."""

    async def confirm(self, *, doubted: bool, again: bool = True) -> bool:
        """Return False if the mailbox holds another run. It is read only if there is a doubt.

        If the manifest is unreadable or missing, the node goes on. While it is missing, each call
        reads it again. With ``again``, a read that times out is repeated once.
        """
        self._in_doubt |= doubted
        if not self._in_doubt or self._clock.now() < self._rests_until:
            return True
        try:
            await self._exchange.has_claim(0, UNUSED_CLAIM)  # waits for an outage to end
        except (MailboxRefused, OSError):  # the manifest is not to blame, and other tasks report it
            return True
        try:
            async with asyncio.timeout(READ_SECONDS):
                found = await self._exchange.manifest()
        except (TimeoutError, ProtocolError, MailboxRefused, OSError) as error:
            if again and isinstance(error, TimeoutError) and not self._has_warned:
                return await self.confirm(doubted=True, again=False)
            self._errors += 1
            if self._errors < REFUSALS and not isinstance(error, TimeoutError):
                return True
            self._in_doubt, self._errors = False, 0
            if isinstance(error, TimeoutError):  # its retries look like an outage: a new doubt
                self._rests_until = self._clock.now() + REST_SECONDS
                self._warn("has not come in time", f"{BUSY_ADVICE}, {ADVICE}")
            else:
                self._warn(f"cannot be read ({error})")
            return True
        self._errors = 0
        if found is None:
            self._warn("is gone")
        if found is not None and found.run_id != self._exchange.run_id:
            self.on_replaced()
            return False
        self._in_doubt = self._has_warned = found is None
        return True

    def _warn(self, fault: str, advice: str = ADVICE) -> None:
        if not self._has_warned:
            self._has_warned = True
            detail = f"the run's manifest.json {fault}, and nobody can join or load without it"
            self._announce(MailboxCaution(subject="damage", detail=detail, advice=advice))
