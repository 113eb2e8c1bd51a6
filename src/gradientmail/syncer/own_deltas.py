"""This node's own deltas of open rounds, as its publisher and its closer share them.

The closer of a thin run merges its own deltas, and so *keeps* them instead of uploading them. Their
records are stored, and tell the other learners that a round is due. Another closer waits for the
payload of such a record as for a snapshot that has not come. So a node uploads what it has kept
when it loses the role or gets a signal. If it dies, only these steps of its own are lost.
"""

import asyncio
from collections.abc import Awaitable, Callable

from gradientmail.clock import Flag
from gradientmail.exchange.sealing import Payload, Sealed


class OwnDeltas:
    """Holds this learner's deltas until their rounds close. Used on the loop's thread."""

    def __init__(self) -> None:
        self.cached: dict[int, Payload] = {}
        """By round, the deltas that this node can merge without a download."""
        self.kept: dict[int, tuple[Sealed, Payload]] = {}
        """By round, the deltas that were not uploaded."""
        self.may_keep = False
        """Whether the publisher may skip uploads: from a term's first thin commit to its end."""
        self.finals_sent = Flag()
        """The publisher clears this flag while final deltas go up that it cannot keep. Commits wait
        meanwhile, since only those deltas would be lost with the node."""
        self.finals_sent.set()
        self._uploading = asyncio.Lock()

    async def upload_kept(self, store: Callable[[Sealed], Awaitable[object]]) -> None:
        """Upload all kept deltas, the oldest first."""
        async with self._uploading:
            while self.kept:
                round_number = min(self.kept)
                sealed = self.kept[round_number][0]
                await store(sealed)
                self.kept.pop(round_number, None)

    def release_before(self, open_round: int) -> None:
        """Release the deltas of the rounds that have closed."""
        for deltas in (self.cached, self.kept):
            for round_number in list(deltas):
                if round_number < open_round:
                    del deltas[round_number]

    def clear(self) -> None:
        """Release all deltas."""
        self.cached.clear()
        self.kept.clear()
