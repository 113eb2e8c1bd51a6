"""The deltas that the closer of a thin run merges itself, and so need not upload.

Their records are stored, and tell the other learners that a round is due. Another closer waits for
the payload of such a record as for a snapshot that has not come. So a node uploads what it has kept
when it loses the role or begins to leave. If it dies, only these steps of its own are lost.
"""

import asyncio
from collections.abc import Awaitable, Callable

from gradientmail.exchange.sealing import Payload, Sealed


class KeptDeltas:
    """Shared by the publisher and the closer. Used on the loop's thread."""

    def __init__(self) -> None:
        self.is_allowed = False
        """Only a ``Term`` sets it: from its first thin commit to its exit."""
        self.by_round: dict[int, tuple[Sealed, Payload]] = {}
        self._uploading = asyncio.Lock()

    async def upload(self, store: Callable[[Sealed], Awaitable[object]]) -> None:
        """Upload them all, the oldest first."""
        async with self._uploading:
            while self.by_round:
                number = min(self.by_round)
                await store(self.by_round[number][0])
                self.by_round.pop(number, None)
