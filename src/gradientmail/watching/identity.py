"""Notices that a run was deleted, and that another one was created in its place.

Records do not name their run, so a surviving node would write its rounds into the new run. The
manifest tells the runs apart, but it is large. So a node reads it again only if it has a reason:
one of its objects has vanished, it was suspended or cut off, or a record that it knows has changed.
"""

import asyncio
from collections.abc import Callable

from gradientmail.errors import MailboxRefused, ProtocolError
from gradientmail.events import Event, MailboxCaution
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import Manifest

READ_SECONDS = 20.0
"""The manifest counts as unreadable if a store that answers does not serve it in this time."""

REPLACED = (
    "this session's run was deleted, and another run was created in its place. The session "
    "publishes nothing more, and the model keeps its parameters: save them if you need them"
)
GONE = MailboxCaution(
    subject="damage",
    detail="the run's manifest.json is gone, so nobody can join or load what this node trains",
    advice="put it back from a copy, or save the model after this session and begin a new run from "
    "it. If the run was deleted on purpose, stop this node",
)


class RunIdentity:
    """Compares the mailbox's run with the one that this node joined. Used on the loop's thread."""

    def __init__(
        self, exchange: Exchange, manifest: Manifest, announce: Callable[[Event], None]
    ) -> None:
        self._exchange, self._joined = exchange, _identity(manifest)
        self._announce = announce
        self._in_doubt = self._was_gone = self._is_unreadable = False
        self.on_replaced: Callable[[], None] = lambda: None
        """Called whenever a check finds another run."""

    async def confirm(self, *, doubted: bool) -> bool:
        """Return False if the mailbox holds another run. It is read only if there is a doubt.

        If the manifest is unreadable or missing, the node goes on. While it is missing, each call
        reads it again.
        """
        self._in_doubt |= doubted
        if not self._in_doubt or self._is_unreadable:
            return True
        try:
            await self._exchange.keys(layout.STOPS)  # any small call waits for an outage to end
            async with asyncio.timeout(READ_SECONDS):
                found = await self._exchange.manifest()
        except TimeoutError:  # its retries look like an outage, which would raise the doubt again
            self._is_unreadable = True
            return True
        except (ProtocolError, MailboxRefused, OSError):  # such as an archived object
            self._in_doubt = False
            return True
        if found is None and not self._was_gone:
            self._announce(GONE)
        if found is not None and _identity(found) != self._joined:
            self.on_replaced()
            return False
        self._in_doubt = self._was_gone = found is None
        return True


def _identity(manifest: Manifest) -> object:
    return manifest.created_by, manifest.created_at, [ref.key for ref in manifest.init]
