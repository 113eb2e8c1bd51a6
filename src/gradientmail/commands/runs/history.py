"""Reads the records and evaluations of a run for ``report``: all, or a sample of a long run's."""

import time
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter

from gradientmail.commands.base import show_progress
from gradientmail.commands.runs.best import best_of
from gradientmail.commands.runs.overview import Phase, observe
from gradientmail.commands.runs.records import step_metrics
from gradientmail.commands.runs.timeline import Happening, read_timeline
from gradientmail.features.admission.jobs import Job, JobLog
from gradientmail.features.metrics.evaluations import (
    Evaluation,
    EvaluationLog,
    is_held_out_loss,
    newest,
)
from gradientmail.features.metrics.fields import Best
from gradientmail.features.metrics.keys import EVALUATIONS_ALL
from gradientmail.node.records import ExtendedExchange, ExtendedRound
from gradientmail.node.run import ExtendedRun
from gradientmail.verification.reading import read_concurrently, sound_round

MOST_RECORDS = 5000
MOST_BATCHES = 3000
"""At most this many stored batches of evaluations are read."""
STRETCH_ROUNDS = 50
"""A sample consists of stretches of this many consecutive rounds. Speeds and merged shares are
measured between neighbouring rounds, and need about two sync intervals of them."""


@dataclass(frozen=True, slots=True)
class History:
    """The round records and evaluations that ``report`` has read of one run, in order."""

    url: str
    run: ExtendedRun
    rounds: int
    """The number of rounds that the run has committed."""
    records: list[ExtendedRound]
    evaluations: list[Evaluation]
    best: Best | None
    job: Job | None
    batches: int
    """The number of batches of evaluations that the run has stored."""
    phase: Phase
    progress: float | None
    """The share of ``total_samples`` that is committed; None without that option."""
    timeline: list[Happening]
    omitted: int
    """The number of events that the timeline has no room for."""

    @property
    def lost(self) -> int:
        """The number of requested records that were missing or damaged."""
        return min(self.rounds, MOST_RECORDS) - len(self.records)

    @property
    def is_sampled(self) -> bool:
        """Whether the run has more rounds than were requested."""
        return self.rounds > MOST_RECORDS

    def sampling_notes(self) -> list[str]:
        """Sentences that tell the reader what was left out."""
        notes = []
        if self.is_sampled:
            notes.append(
                f"{self.url} is sampled: {MOST_RECORDS:,} of its {self.rounds:,} rounds were "
                f"read, in evenly spaced blocks of {STRETCH_ROUNDS}. What happened between them "
                "is not shown, and totals are estimates"
            )
        if self.batches > MOST_BATCHES:
            notes.append(f"The evaluations of {self.url} are sampled")
        if self.omitted:
            notes.append(f"The timeline of {self.url} leaves out {self.omitted:,} older events")
        return notes

    def position(self, number: int) -> float:
        """A round's index in ``records``; a fraction if the round lies between two of them."""
        index = bisect_left(self.records, number, key=attrgetter("round"))
        if index == 0:
            return 0
        if index == len(self.records):
            return index - 1
        before = self.records[index - 1].round
        after = self.records[index].round
        return index - (after - number) / (after - before)

    def stretches(self) -> list[list[ExtendedRound]]:
        """The records, cut wherever the round between two of them was not read."""
        stretches: list[list[ExtendedRound]] = []
        for record in self.records:
            if not stretches or record.round > stretches[-1][-1].round + 1:
                stretches.append([])
            stretches[-1].append(record)
        return stretches


async def read_history(exchange: ExtendedExchange, run: ExtendedRun, url: str) -> History:
    """Read up to ``MOST_RECORDS`` records and ``MOST_BATCHES`` batches of evaluations."""
    # Evaluations come first, so that none of a live run is newer than the last record.
    batch_keys = await exchange.keys(EVALUATIONS_ALL)
    stored = await _read_evaluations(exchange, batch_keys)
    overview = await observe(exchange, run, time.time())
    rounds = overview.newest + 1
    known = {record.round for record in overview.records}
    older = [number for number in _sampled_rounds(rounds) if number not in known]
    records = [*await _read_rounds(exchange, older), *overview.records]
    records.sort(key=attrgetter("round"))
    evaluations = sorted(stored + _only_in_records(records, stored), key=attrgetter("round", "at"))
    timeline, omitted = await read_timeline(exchange, overview.fleet, records)
    described = await JobLog(exchange.mailbox, exchange.run_id).newest()
    return History(
        url=url,
        run=run,
        rounds=rounds,
        records=records,
        evaluations=evaluations,
        best=await best_of(exchange, run, records[-1] if records else None, evaluations),
        job=None if described is None else described.job,
        batches=len(batch_keys),
        phase=overview.phase,
        progress=overview.progress,
        timeline=timeline,
        omitted=omitted,
    )


def _sampled_rounds(rounds: int) -> Sequence[int]:
    """The rounds to read. They include the first and the last."""
    if rounds <= MOST_RECORDS:
        return range(rounds)
    stretches = MOST_RECORDS // STRETCH_ROUNDS
    last_start = rounds - STRETCH_ROUNDS
    starts = (last_start * index // (stretches - 1) for index in range(stretches))
    return [start + offset for start in starts for offset in range(STRETCH_ROUNDS)]


async def _read_rounds(exchange: ExtendedExchange, numbers: Sequence[int]) -> list[ExtendedRound]:
    records: list[ExtendedRound] = []
    async for _, record in read_concurrently(numbers, partial(sound_round, exchange)):
        if record is not None:
            records.append(record)
            show_progress("records", len(records), len(numbers))
    return records


async def _read_evaluations(exchange: ExtendedExchange, keys: Sequence[str]) -> list[Evaluation]:
    log = EvaluationLog(exchange.mailbox, exchange.run_id)
    is_sampled = len(keys) > MOST_BATCHES
    # The summary has the newest values and the held-out loss's curve, which a sample might miss.
    evaluations = await log.summary()
    async for _, batch in read_concurrently(keys[:MOST_BATCHES], log.read):  # the keys are random
        if batch:
            evaluations += newest(batch) if is_sampled else batch
    return list(dict.fromkeys(evaluations))


def _only_in_records(
    records: Sequence[ExtendedRound], stored: Sequence[Evaluation]
) -> list[Evaluation]:
    """The values that a node did not store as evaluations, because every snapshot had one."""
    identity = attrgetter("name", "learner", "value")
    known = set(map(identity, stored))
    names = {evaluation.name for evaluation in stored}
    recorded = step_metrics(records, lambda name: name in names or is_held_out_loss(name))
    return [evaluation for evaluation in recorded if identity(evaluation) not in known]
