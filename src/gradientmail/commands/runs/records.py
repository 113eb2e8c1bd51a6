"""Finds and reads the newest records of a run that may be live, or damaged."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence

from gradientmail.core.exchange import layout
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.errors import ProtocolError
from gradientmail.features.metrics import evaluations as stored
from gradientmail.features.metrics.evaluations import Evaluation, is_held_out_loss
from gradientmail.features.metrics.fields import LOSS
from gradientmail.node.records import ExtendedExchange, ExtendedRound
from gradientmail.node.run import ExtendedRun
from gradientmail.verification.reading import sound_round

RECENT = 24
"""The state of a run is judged by this many of its newest rounds."""
LONGEST_GAP = 100
"""An invalid record after more than this many missing ones is a stray object, not the run's end."""


async def newest_round(exchange: ExtendedExchange, run: ExtendedRun) -> int:
    """The newest round with a record, even a damaged one; −1 for none.

    The aggregator claims the next round with each commit, so the newest claim usually gives the
    answer. Otherwise the records are searched, which also finds those after a gap of deleted ones.
    """

    async def is_taken(number: int) -> bool:
        try:
            return await exchange.round(number) is not None
        except ProtocolError:
            return True

    claims = filter(None, map(layout.parse_claim_key, await exchange.keys(layout.CLAIMS)))
    claimed = max((number or 0 for number, _ in claims), default=0)
    progress = CommitLog(exchange, len(run.fragments))
    if claimed and await is_taken(claimed - 1):
        if not await is_taken(claimed):
            return claimed - 1
        progress.next_round = claimed
    await progress.find_end()
    newest = progress.next_round - 1  # the newest valid record; damaged ones may follow it
    for number in await exchange.rounds_from(newest + 1):
        if number - newest - 1 > LONGEST_GAP or await exchange.is_sealed(number):
            break
        newest = number
    return newest


async def read_records(exchange: ExtendedExchange, numbers: Iterable[int]) -> list[ExtendedRound]:
    """The readable records of these rounds, in order."""
    found = await asyncio.gather(*(sound_round(exchange, number) for number in numbers))
    return [record for record in found if record is not None]


def newest_with_metrics(run: ExtendedRun, records: Sequence[ExtendedRound]) -> list[ExtendedRound]:
    """The records that give a run's current loss and metrics: the newest one of each fragment."""
    with_metrics = [
        record for record in records[-RECENT:] if any(part.metrics for part in record.participants)
    ]
    return with_metrics[-len(run.fragments) :]


def mean_metrics(records: Sequence[ExtendedRound]) -> dict[str, float]:
    """The mean of each metric but the loss, over all merged contributions that have it."""
    by_name: dict[str, list[float]] = {}
    for metric in step_metrics(records, lambda _: True):
        if metric.value is not None:
            by_name.setdefault(metric.name, []).append(metric.value)
    return {
        name: sum(value / len(values) for value in values)  # a plain sum could overflow
        for name, values in sorted(by_name.items())
    }


def step_metrics(
    records: Sequence[ExtendedRound], is_wanted: Callable[[str], bool]
) -> Iterator[Evaluation]:
    """The wanted metrics of merged contributions, as evaluations, without the training loss."""
    for record in records:
        at = record.closed_at or 0.0
        for part in record.participants:
            for name, value in part.metrics:
                if name != LOSS and is_wanted(name) and part.scale:
                    yield Evaluation(name, value, part.learner, round=record.round - 1, at=at)


def newest_values(evaluations: Iterable[Evaluation]) -> list[Evaluation]:
    """Each metric's newest value for the commit, and its newest other value if that is newer."""
    newest = stored.newest(evaluations)
    commits = {found.name: (found.round, found.at) for found in newest if found.is_of_commit}
    current = (
        found
        for found in newest
        if found.name not in commits or (found.round, found.at) >= commits[found.name]
    )
    return sorted(current, key=lambda evaluation: held_out_first(evaluation.name))


def held_out_first(name: str) -> tuple[bool, str]:
    """The key by which metrics are sorted for people."""
    return not is_held_out_loss(name), name


def is_headline(evaluation: Evaluation) -> bool:
    """Whether a value rates the model: it is a held-out loss, or comes from ``log_evaluation``.

    Any other rare metric of ``step``, such as a gradient's norm, is shown after the training loss.
    """
    return bool(evaluation.model) or is_held_out_loss(evaluation.name)


def shown_value(value: float | None) -> str:
    """A metric's value in four digits. Records store None for a value that is not finite."""
    return "NaN" if value is None else f"{value:.4g}"


def shown_progress(share: float) -> str:
    """A run's progress in percent, rounded down so that only a finished run has 100%."""
    return f"{int(100 * share + 1e-9)}%"
