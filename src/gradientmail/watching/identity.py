"""Notices that a run was deleted, and that another one was created in its place.

Records do not name their run, so a surviving node would write its rounds into the new run. The
manifest tells the runs apart, but it is large. So a node reads it again only after one of its own
objects has vanished.
"""

from contextlib import suppress

from gradientmail.errors import ProtocolError
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import Manifest

REPLACED = (
    "this session's run was deleted, and another run was created in its place. The session "
    "publishes nothing more, and the model keeps its parameters: save them if you need them"
)


class RunIdentity:
    """Compares the mailbox's run with the one that this node joined. Used on the loop's thread."""

    def __init__(self, exchange: Exchange, manifest: Manifest) -> None:
        self._exchange, self._joined = exchange, _identity(manifest)
        self._in_doubt = False

    async def is_replaced(self, *, vanished: bool) -> bool:
        """Whether the mailbox holds another run. ``vanished``: an object of this node is gone.

        While the manifest is missing or unreadable, the node goes on, and each call reads it again.
        """
        self._in_doubt |= vanished
        with suppress(ProtocolError):
            if self._in_doubt and (found := await self._exchange.manifest()) is not None:
                if _identity(found) != self._joined:
                    return True
                self._in_doubt = False
        return False


def _identity(manifest: Manifest) -> object:
    return manifest.created_by, manifest.created_at, [ref.key for ref in manifest.init]
