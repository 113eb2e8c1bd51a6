"""Finds and reads the newest records of a run that may be live, or damaged."""

import asyncio
import re
from collections.abc import Callable, Iterable, Iterator, Sequence

from gradientmail.errors import ProtocolError
from gradientmail.exchange import evaluations as stored
from gradientmail.exchange import layout
from gradientmail.exchange.curves import LOSS
from gradientmail.exchange.evaluations import Evaluation
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import RoundRecord
from gradientmail.run import Run
from gradientmail.syncer.watch.progress import Progress
from gradientmail.verification.reading import sound_round

RECENT = 24
"""The state of a run is judged by this many of its newest rounds."""
LONGEST_GAP = 100
"""An invalid record after more than this many missing ones is a stray object, not the run's end."""


async def newest_round(exchange: Exchange, run: Run) -> int:
    """The newest round with a record, even a damaged one; −1 for none.

    The closer claims the next round with each commit, so the newest claim usually gives the answer.
    Otherwise the records are searched. That search also finds records after a gap of deleted ones.
    """

    async def is_taken(number: int) -> bool:
        try:
            return await exchange.round(number) is not None
        except ProtocolError:
            return True

    claims = filter(None, map(layout.parse_claim_key, await exchange.keys(layout.CLAIMS)))
    claimed = max((number or 0 for number, _ in claims), default=0)
    progress = Progress(exchange, len(run.fragments))
    if claimed and await is_taken(claimed - 1):
        if not await is_taken(claimed):
            return claimed - 1
        progress.next_round = claimed
    await progress.find_end()
    newest = progress.next_round - 1  # the newest valid record; damaged ones may follow it
    for number in await exchange.rounds_from(newest + 1):
        if number - newest - 1 > LONGEST_GAP:
            break
        newest = number
    return newest


async def read_records(exchange: Exchange, numbers: Iterable[int]) -> list[RoundRecord]:
    """The readable records of these rounds, in order."""
    found = await asyncio.gather(*(sound_round(exchange, number) for number in numbers))
    return [record for record in found if record is not None]


def newest_rated(run: Run, records: Sequence[RoundRecord]) -> list[RoundRecord]:
    """The records that give a run's current loss and metrics: the newest one of each fragment."""
    rated = [one for one in records[-RECENT:] if any(part.metrics for part in one.participants)]
    return rated[-len(run.fragments) :]


def mean_metrics(records: Sequence[RoundRecord]) -> dict[str, float]:
    """The mean of each metric but the loss, over all merged contributions that have it."""
    values: dict[str, list[float]] = {}
    for part in (part for record in records for part in record.participants if part.scale):
        for name, value in part.metrics:
            if name != LOSS and value is not None:
                values.setdefault(name, []).append(value)
    return {name: sum(x / len(found) for x in found) for name, found in sorted(values.items())}


def is_held_out_loss(name: str) -> bool:
    """Whether a metric is named like ``held_out``, ``eval_loss``, ``val/loss`` or ``test_loss``."""
    words = set(re.findall("[a-z]+", name.lower()))
    splits = {"held", "heldout", "eval", "val", "valid", "validation", "test"}
    return words == {"held", "out"} or (LOSS in words and not words.isdisjoint(splits))


def headline_first(name: str) -> tuple[bool, str]:
    """The key by which evaluations are sorted for people."""
    return not is_held_out_loss(name), name


def reported(records: Sequence[RoundRecord], wanted: Callable[[str], bool]) -> Iterator[Evaluation]:
    """The ``wanted`` metrics of ``step`` as evaluations, without the training loss."""
    for record in records:
        for part in record.participants:
            for name, value in part.metrics:
                if name != LOSS and wanted(name) and part.scale:
                    yield Evaluation(
                        name, value, part.learner, record.round - 1, record.closed_at or 0.0
                    )


def headlines(evaluations: Iterable[Evaluation]) -> list[Evaluation]:
    """Each metric's newest value for the commit, and the newest other one if that is newer."""
    found = stored.newest(evaluations)
    commits = {one.name: (one.round, one.at) for one in found if one.model == "commit"}
    fresh = (one for one in found if (one.round, one.at) >= commits.get(one.name, (-1, 0.0)))
    return sorted(fresh, key=lambda one: headline_first(one.name))
