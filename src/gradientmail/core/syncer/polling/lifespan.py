"""``Lifespan``: tells a node when its run ends. A published run goes on while it has nodes."""

from enum import Enum, auto

from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import RoundRecord


class RunPhase(Enum):
    """How near a run is to its end."""

    TRAINING = auto()
    ENDING = auto()
    """The nodes stop training, so no round waits for further steps."""
    OVER = auto()
    """No further round can be committed."""


class Lifespan:
    """What a node knows of the end of its run. Used on the background thread.

    A subclass that changes ``phase`` or ``excluded`` must set ``RunPoller.changed``.
    """

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self.excluded = frozenset[str]()
        """The nodes for which the run has ended. They count as gone, even if they hold a lease."""

    @property
    def phase(self) -> RunPhase:
        """How near the run is to its end, as far as this node knows."""
        return RunPhase.TRAINING

    async def poll(self) -> None:
        """Make the requests that keep ``phase`` current. The poller calls it at every poll."""

    async def commit(self, record: RoundRecord) -> RoundRecord | None:
        """Commit a round as ``Exchange.commit`` does. Return None if the run is over instead."""
        return await self._exchange.commit(record)
