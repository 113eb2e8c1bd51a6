"""``Lifespan``: when a run takes no more commits. By default it goes on while it has nodes."""

from collections.abc import Sequence

from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.run import Run
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.utils.clock import Signal

# ruff: noqa: ARG002 - the defaults ignore what features need


class Lifespan:
    """What a node knows of its run's end. The poller feeds it, on the background thread."""

    def __init__(
        self, exchange: Exchange, run: Run, commit_log: CommitLog, changed: Signal
    ) -> None:
        """``changed`` is to be set when the answers change."""
        self._exchange = exchange

    @property
    def is_due(self) -> bool:
        """Whether the nodes should stop training."""
        return False

    @property
    def is_over(self) -> bool:
        """Whether the run's last round is committed."""
        return False

    def begin(self) -> None:
        """The node has joined, and begins to poll."""

    def note_record(self, record: RoundRecord) -> None:
        """The next round is committed."""

    def read_leases(self, keys: Sequence[str]) -> frozenset[str]:
        """Look for requests in a listing of ``leases/``. Return the nodes that are to leave."""
        return frozenset()

    async def poll(self) -> None:
        """Check whether the run is over."""

    async def commit(self, record: RoundRecord) -> RoundRecord | None:
        """Commit a round as ``Exchange.commit`` does. None if the run is over."""
        return await self._exchange.commit(record)
