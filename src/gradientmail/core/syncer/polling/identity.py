"""Detects that a run was deleted, whether or not another one was created in its place.

The manifest, which lists a run's tensors and options, identifies it but is large. So a node reads
it again only if its lease has vanished, or a record is not the one that it expects. Until the node
notices, the new run rejects its snapshots and records, because they name the old run.
"""

from collections.abc import Callable

from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.errors import ProtocolError
from gradientmail.events import Event, MailboxCaution

REPLACED = "this session's run was deleted, or replaced by another run"
DAMAGED = MailboxCaution(
    subject="damage",
    detail="the run's manifest.json is damaged, so no node can join or load the run",
    advice="restore it from a copy, or save the model after this session and start a new run",
)


class RunIdentity:
    """Compares the mailbox's run with the one this node joined. Used on the background thread."""

    def __init__(
        self, exchange: Exchange, emit: Callable[[Event], None], on_replaced: Callable[[], None]
    ) -> None:
        """``on_replaced`` is called once the run is lost."""
        self._exchange = exchange
        self._emit = emit
        self._on_replaced = on_replaced
        self._witness: RoundRecord | None = None
        """A record that was in the mailbox together with this run's manifest."""
        self.is_lost = False
        """Whether the mailbox no longer holds the run. That is final."""

    async def confirm(self, known: RoundRecord | None = None) -> bool:
        """Return False if the mailbox holds no run, or another one.

        Once the manifest has matched, the committed record ``known`` is remembered. Later calls
        that pass a record check the remembered one instead of the manifest. A newer record would
        prove nothing: this node may have written it into a new run. If the manifest is damaged, the
        node warns and continues.
        """
        if self.is_lost:
            return False
        witness = self._witness if known is not None else None
        if witness is not None and witness == await self._exchange.readable_round(witness.round):
            return True
        try:
            found = await self._exchange.manifest()
        except ProtocolError:
            self._emit(DAMAGED)
        else:
            if found is None or found.run_id != self._exchange.run_id:
                self.note_lost()
        self._witness = known or self._witness
        return not self.is_lost

    def note_lost(self) -> None:
        """Note that the mailbox no longer holds the run, and call ``on_replaced`` once."""
        if not self.is_lost:
            self.is_lost = True
            self._on_replaced()
