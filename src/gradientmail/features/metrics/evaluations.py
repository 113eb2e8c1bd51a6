"""Stores and reads a run's evaluations: metrics that are too rare to be found in recent rounds.

Each batch of evaluations is stored for good, for ``report``. Its writer also replaces the
*summaries* that it finds by a single one, for ``status``. A summary has the newest value of every
metric, and an outline of the held-out loss's curve. Two writers at once leave two summaries, which
the next writer joins.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange import fields, layout, node_ids
from gradientmail.core.exchange.records import ROUND_LIMIT
from gradientmail.errors import ProtocolError
from gradientmail.features.metrics.fields import Best, is_metric
from gradientmail.features.metrics.keys import (
    EVALUATIONS_ALL,
    EVALUATIONS_NEWEST,
    best_key,
    is_evaluations_key,
    new_evaluations_key,
)
from gradientmail.mailbox.base import Mailbox, Unreadable, get_at_most
from gradientmail.mailbox.retrying import optional_reads

SPLITS = frozenset({"held", "heldout", "eval", "val", "valid", "validation", "test"})
MOST_NEWEST = 128
MOST_IN_BATCH = 2048
OUTLINE_POINTS = 100
"""An outline has this many of the newest values, and up to as many from all over the run."""
LISTINGS = 3
"""A reader lists this many times at most, if the summaries are replaced while it reads them."""


@dataclass(frozen=True, slots=True)
class Evaluation:
    """One value of an evaluation metric, with the node and the round at which it was measured."""

    name: Annotated[str, fields.text(is_metric, "the name of a metric")]
    value: Annotated[float | None, fields.optional(fields.signed_number)]
    """None if it is not finite."""
    learner: Annotated[str, fields.text(node_ids.is_learner_id, "a learner id")]
    """The node that has measured it."""
    round: Annotated[int, fields.integer(-1, layout.MAX_ROUND)]
    """The newest round that the measured model held."""
    at: Annotated[float, fields.number]
    """Seconds since 1970 by the node's clock."""
    model: Annotated[str, fields.any_text] = ""
    """``commit``, or ``node`` for the node's own parameters; empty if that is unknown."""

    @property
    def is_of_commit(self) -> bool:
        """Whether the measured model is known to be the commit of ``round``."""
        return self.model == "commit"

    @property
    def source(self) -> str:
        """Whose model was measured, in words."""
        known = {"commit": "the global weights", "node": f"the model of {self.learner}"}
        return known.get(self.model, f"reported by {self.learner}")


@dataclass(frozen=True, slots=True)
class _Batch:
    """The JSON object in which several evaluations are stored together."""

    run: Annotated[str, fields.any_text]
    evaluations: Annotated[Sequence[Evaluation], fields.sequence(fields.annotated(Evaluation))]


def newest(evaluations: Iterable[Evaluation]) -> list[Evaluation]:
    """Of each metric, the newest value for the commit and the newest other one; oldest first."""
    found: dict[tuple[str, bool], Evaluation] = {}
    for evaluation in sorted(evaluations, key=_recency):
        found[evaluation.name, evaluation.is_of_commit] = evaluation
    return sorted(found.values(), key=_recency)[-MOST_NEWEST:]


def is_held_out_loss(name: str) -> bool:
    """Whether a metric is named like ``held_out``, ``eval_loss``, ``val/loss`` or ``test_loss``."""
    words = _words(name)
    return words == {"held", "out"} or ("loss" in words and not words.isdisjoint(SPLITS))


def loss_rank(name: str) -> tuple[bool, bool]:
    """Sorts ``val_loss`` before a term of it, such as ``val_kl_loss``, and that before a test's."""
    words = _words(name)
    return "test" in words, not words <= {"loss", "out", "epoch", *SPLITS}


def _words(name: str) -> set[str]:
    return set(re.findall("[a-z]+", name.lower()))


def held_out_losses(evaluations: Sequence[Evaluation]) -> list[Evaluation]:
    """The values of the held-out loss that was measured most often, oldest first."""
    counts = Counter(evaluation.name for evaluation in evaluations)
    names = sorted(filter(is_held_out_loss, counts), key=loss_rank)
    chosen = max(names, key=lambda name: counts[name], default=None)
    return sorted((found for found in evaluations if found.name == chosen), key=_recency)


def summarize(evaluations: Iterable[Evaluation]) -> list[Evaluation]:
    """The ``newest`` evaluations and an outline of the held-out loss, oldest first."""
    distinct = list(dict.fromkeys(evaluations))
    kept = dict.fromkeys([*_outline(held_out_losses(distinct)), *newest(distinct)])
    return sorted(kept, key=_recency)


def _outline(curve: Sequence[Evaluation]) -> list[Evaluation]:
    """The newest values of a curve, and the first value in each equal span of its rounds."""
    if not curve:
        return []
    # Spans only ever double, so a later outline needs no value that an earlier one has dropped.
    span = 2 ** (curve[-1].round // OUTLINE_POINTS).bit_length()
    firsts: dict[tuple[int, bool], Evaluation] = {}
    for evaluation in curve:
        firsts.setdefault((evaluation.round // span, evaluation.is_of_commit), evaluation)
    return [*firsts.values(), *curve[-OUTLINE_POINTS:]]


def _recency(evaluation: Evaluation) -> tuple[int, float]:
    return evaluation.round, evaluation.at


@dataclass(frozen=True, slots=True)
class EvaluationLog:
    """Appends and reads the evaluations of the run ``run_id`` in a mailbox.

    It ignores damaged objects, and those of another run.
    """

    mailbox: Mailbox
    run_id: str

    async def append(self, evaluations: Sequence[Evaluation]) -> None:
        """Store up to ``MOST_IN_BATCH`` evaluations, with five requests."""
        await self._put(EVALUATIONS_ALL, evaluations)
        replaced, known = await self._summaries()
        await self._put(EVALUATIONS_NEWEST, summarize([*known, *evaluations]))
        if replaced:
            await self.mailbox.delete(replaced)

    async def summary(self) -> list[Evaluation]:
        """What ``summarize`` keeps of all evaluations, usually read with two requests."""
        _, known = await self._summaries()
        return summarize(known)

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

    async def settle(self, last: int, best: Best) -> Best:
        """Fix the best state after round ``last``, unless a node has. Return the one that holds."""
        await self.mailbox.put_if_absent(best_key(last + 1), fields.canonical(best))
        return await self.settled(last) or best

    async def settled(self, last: int) -> Best | None:
        """The best state that ``settle`` has fixed after round ``last``, if any."""
        key = best_key(last + 1)
        with suppress(ProtocolError, Unreadable), optional_reads():
            if data := await get_at_most(self.mailbox, key, ROUND_LIMIT):
                return fields.annotated(Best)(fields.parse(data, key, ROUND_LIMIT), key)
        return None

    async def _summaries(self) -> tuple[list[str], list[Evaluation]]:
        """The keys of the summaries, and what they hold."""
        keys: list[str] = []
        known: list[Evaluation] = []
        for _ in range(LISTINGS):
            listed = await self.mailbox.list(EVALUATIONS_NEWEST)
            keys = list(filter(is_evaluations_key, listed))
            batches = await asyncio.gather(*map(self.read, keys))
            known += [evaluation for batch in batches for evaluation in batch or ()]
            if None not in batches:
                break
        return keys, known

    async def _put(self, prefix: str, evaluations: Sequence[Evaluation]) -> None:
        data = fields.canonical(_Batch(self.run_id, evaluations))
        await self.mailbox.put_if_absent(new_evaluations_key(prefix), data)
