"""Keeps a node's own pseudo-gradients (deltas), so that it can merge them without a download."""

from collections.abc import Awaitable, Callable

from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.syncer.context import Context
from gradientmail.utils.clock import Flag


class OwnDeltas:
    """Holds this node's pseudo-gradients (deltas) in memory until their rounds are committed.

    The ``Publisher`` adds them, and the ``Aggregator`` merges them if this node has that role.
    Used on the background thread.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self.cached: dict[int, Payload] = {}
        """By round, the deltas that this node can merge without a download."""
        self.merges_them = False
        """Whether this node expects to close their rounds: after its first commit in a term."""
        self.finals_sent = Flag()
        """Cleared while final deltas are uploaded.

        Commits wait meanwhile, since only those deltas would be lost if the node died.
        """
        self.finals_sent.set()

    async def retry_while_open(
        self, round_number: int, upload: Callable[[], Awaitable[None]]
    ) -> bool:
        """Try ``upload`` until it succeeds; False if the round closes first."""
        while self._context.poller.next_round <= round_number:
            if await self._context.attempt("publish", upload, round_number):
                return True
            self.finals_sent.set()  # the retries may last until the round closes
        return False

    def release_before(self, open_round: int) -> None:
        """Release the deltas of the rounds that have closed."""
        self.cached = {
            number: delta for number, delta in self.cached.items() if number >= open_round
        }
