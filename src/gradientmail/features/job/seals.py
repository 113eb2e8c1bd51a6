"""Seals, which end a run by taking the place of its next round's record."""

from gradientmail.algorithm.fields import FormatRound
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.upgrade import records as upgrade

SEAL = b'{"sealed":true}'
"""Takes the place of a round's record, so that the run ends before that round."""


class SealingExchange(Exchange):
    """An ``Exchange`` that can seal a round. It reads a sealed round as one without a record."""

    placeholders = frozenset({SEAL})

    async def has_ended_unsealed(self, last: RoundRecord | None) -> bool:
        """Whether an earlier version has ended the run after its ``last`` round, without a seal."""
        if last is not None and FormatRound.of(last).format:
            return False
        return (
            await self.read_small(upgrade.gate_key(last.round + 1 if last else 0))
            == upgrade.SHUT_GATE
        )

    async def seal(self, number: int) -> bool:
        """Seal round ``number`` unless it has a record. Return whether it is sealed."""
        is_created = await self.mailbox.put_if_absent(layout.round_key(number), SEAL)
        return is_created or await self.is_sealed(number)

    async def is_sealed(self, number: int) -> bool:
        """Whether a seal has taken the place of the record of round ``number``."""
        return await self.read_small(layout.round_key(number)) == SEAL
