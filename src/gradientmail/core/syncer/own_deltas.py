"""Keeps a node's own pseudo-gradients (deltas), so that it can merge them without a download."""

from gradientmail.core.exchange.sealing import Payload
from gradientmail.utils.clock import Flag


class OwnDeltas:
    """What a node's ``Publisher`` and its ``Aggregator`` share about the node's pseudo-gradients.

    Used on the background thread.
    """

    def __init__(self) -> None:
        self.cached: dict[int, Payload] = {}
        """By round, the pseudo-gradients that this node can merge without a download."""
        self.is_aggregator = False
        """Whether this node has committed a round, and holds the claim on the next one."""
        self.finals_sent = Flag()
        """Cleared while this node uploads its last pseudo-gradients before it leaves.

        It commits no round meanwhile, since only those would be lost if it were killed.
        """
        self.finals_sent.set()

    def release_before(self, open_round: int) -> None:
        """Release the pseudo-gradients of all rounds before ``open_round``."""
        self.cached = {
            number: delta for number, delta in self.cached.items() if number >= open_round
        }
