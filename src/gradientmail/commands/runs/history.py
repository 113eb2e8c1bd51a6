"""All records and evaluations of a run, for ``report``."""

from dataclasses import dataclass
from functools import partial

from gradientmail.commands.base import show_progress
from gradientmail.commands.runs.records import is_held_out_loss, reported
from gradientmail.exchange import layout
from gradientmail.exchange.evaluations import Evaluation, EvaluationLog
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import RoundRecord
from gradientmail.run import Run
from gradientmail.verification.reading import each, sound_round, with_unlisted


@dataclass(frozen=True, slots=True)
class History:
    """What is readable of the run at ``url``, in the order of the rounds."""

    url: str
    run: Run
    records: list[RoundRecord]
    evaluations: list[Evaluation]
    lost: int
    """The number of records that are missing or damaged."""


async def read_history(exchange: Exchange, run: Run, url: str) -> History:
    """Read every record and evaluation."""
    stored = await _stored_evaluations(exchange)  # first, so that each one's round is read too
    records, lost = await read_rounds(exchange)
    # A metric of ``step`` is only in the records for as long as each snapshot has it.
    names, known = {one.name for one in stored}, {(x.name, x.learner, x.value) for x in stored}
    stepped = reported(records, lambda name: name in names or is_held_out_loss(name))
    evaluations = stored + [x for x in stepped if (x.name, x.learner, x.value) not in known]
    return History(url, run, records, sorted(evaluations, key=lambda one: one.round), lost)


async def read_rounds(exchange: Exchange) -> tuple[list[RoundRecord], int]:
    """All readable records in order, and the number of those that are missing or damaged."""
    numbers = await exchange.rounds_from(0)
    numbers = await with_unlisted(exchange, numbers, 0, max(numbers, default=-1))
    records: list[RoundRecord] = []
    async for _, record in each(numbers, partial(sound_round, exchange)):
        if record is not None:
            records.append(record)
            show_progress("records", len(records), len(numbers))
    return records, max(len(numbers), records[-1].round + 1 if records else 0) - len(records)


async def _stored_evaluations(exchange: Exchange) -> list[Evaluation]:
    log = EvaluationLog(exchange.mailbox, exchange.run_id)
    keys = await exchange.keys(layout.EVALUATIONS_ALL)
    return [one async for _, batch in each(keys, log.read) for one in batch or ()]
