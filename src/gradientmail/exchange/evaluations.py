"""Stores and reads a run's evaluations: metrics that are too rare to be found in recent rounds.

Each batch of evaluations is stored for good, for ``report``. Its writer also replaces the
*summaries* that it finds by a single one with the newest value of every metric, for ``status``. Two
writers at once leave two summaries, which the next one joins.
"""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated

from gradientmail.errors import ProtocolError
from gradientmail.exchange import fields, layout
from gradientmail.exchange.records import ROUND_LIMIT, is_metric
from gradientmail.mailbox.base import Mailbox, Unreadable, get_at_most
from gradientmail.mailbox.retrying import optional_reads

MOST_IN_SUMMARY, MOST_IN_BATCH = 128, 2048
LISTINGS = 3
"""A reader lists this many times at most, if the summaries are replaced while it reads them."""


@dataclass(frozen=True, slots=True)
class Evaluation:
    """One value of a metric."""

    name: Annotated[str, fields.text(is_metric, "the name of a metric")]
    value: Annotated[float | None, fields.optional(fields.signed_number)]
    """None if it is not finite."""
    learner: Annotated[str, fields.text(layout.is_learner_id, "a learner id")]
    """The node that has measured it."""
    round: Annotated[int, fields.integer(-1, layout.MAX_ROUND)]
    """The newest round that the measured model held."""
    at: Annotated[float, fields.number]
    """Seconds since 1970 by the learner's clock."""
    model: Annotated[str, fields.any_text] = ""
    """``commit``, or ``node`` for the learner's own parameters; empty if that is unknown."""

    @property
    def source(self) -> str:
        """Whose model was measured, in words."""
        known = {"commit": "the commit", "node": f"the model of {self.learner}"}
        return known.get(self.model, f"reported by {self.learner}")


@dataclass(frozen=True, slots=True)
class _Batch:
    run: Annotated[str, fields.any_text]
    evaluations: Annotated[Sequence[Evaluation], fields.sequence(fields.annotated(Evaluation))]


def newest(evaluations: Iterable[Evaluation]) -> list[Evaluation]:
    """Of each metric, the newest value for the commit and the newest other one; oldest first."""
    found: dict[tuple[str, bool], Evaluation] = {}
    for one in sorted(evaluations, key=_recency):
        found[one.name, one.model == "commit"] = one
    return sorted(found.values(), key=_recency)[-MOST_IN_SUMMARY:]


def _recency(one: Evaluation) -> tuple[int, float]:
    return one.round, one.at


@dataclass(frozen=True, slots=True)
class EvaluationLog:
    """The evaluations of the run ``run_id``. A damaged object, or another run's, holds none."""

    mailbox: Mailbox
    run_id: str

    async def append(self, evaluations: Sequence[Evaluation]) -> None:
        """Store up to ``MOST_IN_BATCH`` evaluations, with five requests."""
        await self._put(layout.EVALUATIONS_ALL, evaluations)
        replaced, known = await self._summaries()
        await self._put(layout.EVALUATIONS_NEWEST, newest([*known, *evaluations]))
        if replaced:
            await self.mailbox.delete(replaced)

    async def summary(self) -> list[Evaluation]:
        """The ``newest`` of all evaluations, usually with two requests."""
        _, known = await self._summaries()
        return newest(known)

    async def read(self, key: str) -> Sequence[Evaluation] | None:
        """The evaluations under ``key``; None if it is gone."""
        try:
            with optional_reads():
                data = await get_at_most(self.mailbox, key, ROUND_LIMIT)
            if data is None:
                return None
            batch = fields.annotated(_Batch)(fields.parse(data, key, ROUND_LIMIT), key)
        except (ProtocolError, Unreadable):
            return ()
        return batch.evaluations if batch.run == self.run_id else ()

    async def _summaries(self) -> tuple[list[str], list[Evaluation]]:
        """The keys of the summaries, and what they hold."""
        keys, known = list[str](), list[Evaluation]()
        for _ in range(LISTINGS):
            listed = await self.mailbox.list(layout.EVALUATIONS_NEWEST)
            keys = list(filter(layout.is_evaluations_key, listed))
            batches = await asyncio.gather(*map(self.read, keys))
            known += [one for batch in batches for one in batch or ()]
            if None not in batches:
                break
        return keys, known

    async def _put(self, prefix: str, evaluations: Sequence[Evaluation]) -> None:
        data = fields.canonical(_Batch(self.run_id, evaluations))
        await self.mailbox.put_if_absent(layout.new_evaluations_key(prefix), data)
