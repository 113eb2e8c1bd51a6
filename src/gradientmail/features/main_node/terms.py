"""Stores who is a run's main node, as a sequence of numbered *terms*. The newest term counts.

A node begins a term by creating the object with the next number, so only one can succeed another.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.fields import annotated, any_text, canonical, integer, parse
from gradientmail.core.exchange.records import SMALL_LIMIT
from gradientmail.errors import ProtocolError
from gradientmail.features.main_node import keys
from gradientmail.mailbox.base import get_at_most


@dataclass(frozen=True, slots=True)
class Term:
    """One process's time as the main node."""

    learner: Annotated[str, any_text] = ""
    token: Annotated[str, any_text] = ""
    """The token of the process's lease."""
    left_at: Annotated[int | None, integer()] = None
    """If the node had left the run when it began the term, the first round that it had not seen."""


class Terms:
    """Reads and creates the terms of one run."""

    def __init__(self, exchange: Exchange, run_id: str) -> None:
        self._mailbox = exchange.mailbox
        self._run_id = run_id

    async def newest(self) -> tuple[int, Term]:
        """Return the newest term's number, from 1, and the term. A damaged one is nobody's."""
        listed = await self._mailbox.list(keys.main_prefix(self._run_id))
        number = max(filter(None, map(keys.parse_main_key, listed)), default=0)
        if number:
            key = keys.main_key(self._run_id, number)
            with suppress(ProtocolError):
                data = await get_at_most(self._mailbox, key, SMALL_LIMIT) or b""
                return number, annotated(Term)(parse(data, "term", SMALL_LIMIT), "term")
        return number, Term()

    async def begin(self, number: int, term: Term) -> bool:
        """Try to create a term. After False, read the newest: an earlier try may have landed."""
        key = keys.main_key(self._run_id, number)
        return await self._mailbox.put_if_absent(key, canonical(term))
