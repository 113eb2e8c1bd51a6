"""The current state of a run, read from its newest records and its leases."""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from gradientmail.commands.runs.learners import LearnerStatus, learners_of, read_beats
from gradientmail.commands.runs.records import (
    RECENT,
    headlines,
    is_held_out_loss,
    mean_metrics,
    newest_rated,
    newest_round,
    read_records,
    reported,
)
from gradientmail.exchange import layout
from gradientmail.exchange.curves import mean_loss, period_limit, period_steps
from gradientmail.exchange.evaluations import Evaluation, EvaluationLog
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import RoundRecord
from gradientmail.run import Run
from gradientmail.verification.reading import sound_round

OLDER = 14
"""Up to this many older rounds are sampled for their losses."""
YOUNG = 500
"""The cosines of a run's first rounds are read until the run reaches this round."""
MOST_KEPT = 20
OVERRUN = 8
"""Learners that read a stop request late may publish this many rounds after the stop."""


@dataclass(frozen=True, slots=True)
class Status:
    """A run. The fields are the keys of ``status --json``.

    Times are seconds since 1970 by the nodes' clocks. Version 0.1.0 recorded none.
    """

    parameters: int
    fragments: int
    options: Mapping[str, object]
    created_by: str
    created_at: float | None
    round: int
    """The newest committed round, or −1 if there is none."""
    committed_at: float | None
    rounds_per_hour: float | None
    tokens_per_second: float | None
    samples: int | None
    """The total number of samples that the learners have trained on."""
    loss: float | None
    """The mean over the newest round of each fragment, like ``metrics``."""
    cosine: float | None
    """The mean of several rounds, since that of one may be high on any data."""
    learners: tuple[LearnerStatus, ...]
    losses: tuple[tuple[int, float], ...]
    """Pairs of round and mean loss, in order: a sample of older rounds, then the newest ones."""
    metrics: Mapping[str, float]
    first_cosine: float | None
    """The median cosine of the first rounds; None unless all their learners are still live."""
    grace_share: float
    """The share of their time that the newest rounds spent waiting for slower learners."""
    stop: tuple[str, int] | None
    """The stop request's unit (``round`` or ``samples``) and number, unless it is outdated."""
    damaged: tuple[int, ...]
    """The recent rounds whose records are missing or unreadable."""
    joined_at: float
    """When the first of the present learners joined; 0 if unknown."""
    loss_trend: tuple[tuple[int, float], ...]
    """The same as ``losses``."""
    kept: tuple[tuple[int, float | None], ...]
    """The newest older rounds whose whole model is kept, each with its mean loss."""
    period: int | None
    """The steps in which the whole model was lately exchanged."""
    period_limit: str
    passed_stop: tuple[str, int] | None
    """Like ``stop``, for a request after which the run has trained on."""
    progress: float | None
    """The share of ``total_samples`` that is committed; None without that option."""
    seconds_left: float | None
    """The time to ``total_samples`` at the present speed."""
    evaluations: tuple[Evaluation, ...]
    """The newest value of each rare metric, held-out losses first."""

    @property
    def stop_reached(self) -> bool:
        """Whether the run has reached the requested stopping point."""
        reached = {"round": self.round, "samples": self.samples or 0}
        return self.stop is not None and reached[self.stop[0]] >= self.stop[1]


async def read_status(exchange: Exchange, run: Run, now: float) -> Status:
    """Read the state at the time ``now``, with about forty requests and one for each learner."""
    newest = await newest_round(exchange, run)
    recent = range(newest + 1)[-RECENT:]
    records = await read_records(exchange, recent)
    kept = await read_records(exchange, run.kept_rounds(newest)[-MOST_KEPT:])
    leases = await exchange.keys(layout.LEASES)
    beats = await read_beats(exchange, leases)
    learners = learners_of(records, beats, now, len(run.fragments), layout.out_among(leases))
    present = (beats[one.learner] for one in learners if one.state not in ("left", "silent", "out"))
    joined_at = min((beat.since or 0.0 for beat in present), default=0.0)
    seconds = _round_seconds(records, joined_at)
    speeds = [one.tokens_per_second for one in learners if one.state in ("live", "late")]
    rated = newest_rated(run, records)
    losses = await _losses(exchange, recent, records)
    cosines, graces = _cosines(run, records), [one.grace_seconds for one in records[1:]]
    request = next(filter(None, map(layout.parse_stop_key, leases)), None)
    stop = await _stop(exchange, run, request, newest, len(learners))
    progress, seconds_left = _length(run, records, sum(filter(None, speeds)))
    return Status(
        parameters=sum(spec.count for spec in run.schema),
        fragments=len(run.fragments),
        options=run.manifest.algorithm,
        created_by=run.manifest.created_by,
        created_at=run.manifest.created_at,
        round=newest,
        committed_at=records[-1].closed_at if records else None,
        rounds_per_hour=3600 / seconds if seconds else None,
        tokens_per_second=sum(filter(None, speeds)) or None,
        samples=records[-1].samples if records else None,
        loss=mean_loss(rated),
        cosine=statistics.fmean(cosines) if len(cosines) > 1 else None,
        learners=learners,
        losses=losses,
        metrics=mean_metrics(rated),
        first_cosine=await _first_cosine(exchange, run, learners) if 3 <= newest < YOUNG else None,
        grace_share=statistics.fmean(graces) / seconds if seconds else 0.0,
        stop=stop,
        damaged=await _damaged(exchange, recent, records),
        joined_at=joined_at,
        loss_trend=losses,
        period=await _period(exchange, run, recent, records),
        period_limit=period_limit(records[-1]) if records else "",
        kept=tuple((one.round, mean_loss([one])) for one in kept),
        passed_stop=None if stop else request,
        progress=progress,
        seconds_left=seconds_left,
        evaluations=await _evaluations(exchange, records),
    )


async def _losses(
    exchange: Exchange, recent: range, records: Sequence[RoundRecord]
) -> tuple[tuple[int, float], ...]:
    older = await read_records(exchange, range(0, recent.start, 1 + recent.start // OLDER))
    means = [(one.round, mean_loss([one])) for one in (*older, *records)]
    return tuple((number, loss) for number, loss in means if loss is not None)


async def _evaluations(
    exchange: Exchange, records: Sequence[RoundRecord]
) -> tuple[Evaluation, ...]:
    stored = await EvaluationLog(exchange.mailbox, exchange.run_id).summary()
    return tuple(headlines([*stored, *reported(records, is_held_out_loss)]))


async def _period(
    exchange: Exchange, run: Run, recent: range, records: Sequence[RoundRecord]
) -> int | None:
    """A period of 24 fragments lies between 25 records, and its rounds may be far from equal."""
    before = await read_records(exchange, range(recent.start)[-1:])
    return period_steps([*before, *records], len(run.fragments))


def _length(
    run: Run, records: Sequence[RoundRecord], speed: float
) -> tuple[float | None, float | None]:
    """The share of the run that is done, and the seconds that the rest takes at ``speed``."""
    if (total := run.algorithm.total_samples) is None:
        return None, None
    done = min(records[-1].samples_so_far if records else run.manifest.samples, total)
    return done / total, (total - done) / speed if speed else None


def _round_seconds(records: Sequence[RoundRecord], joined: float) -> float | None:
    """The mean time between the commits of one job, or None if it is unknown."""
    times = [record.closed_at for record in records if record.closed_at]
    gaps = [end - start for start, end in pairwise(times) if not start < joined < end]
    return statistics.fmean(gaps) if sum(gaps) > 0 else None


def _cosines(run: Run, records: Sequence[RoundRecord]) -> list[float]:
    """The cosines of the fragments in which parallel deltas mean something."""
    directed = (one for one in records if one.fragment not in run.always_parallel)
    return [one.cosine for one in directed if one.cosine is not None]


async def _first_cosine(
    exchange: Exchange, run: Run, learners: Sequence[LearnerStatus]
) -> float | None:
    """In the first rounds, learners that read the same data are still at the same batches."""
    first = await read_records(exchange, range(3))
    live = {one.learner for one in learners if one.state == "live"}
    if any(part.learner not in live for one in first for part in one.participants):
        return None
    cosines = [one.cosine or 0.0 for one in first if one.fragment not in run.always_parallel]
    return statistics.median_low(cosines) if cosines and not run.averaged else None


async def _stop(
    exchange: Exchange, run: Run, stop: tuple[str, int] | None, newest: int, learners: int
) -> tuple[str, int] | None:
    """The stop request; None if the run has gone on for longer than its learners take to leave."""
    flushed = len(run.fragments) * learners if run.algorithm.flush_on_close else 0
    past = newest - OVERRUN - run.algorithm.in_flight - flushed
    if stop is None or past < 0:
        return stop
    if stop[0] == "round":
        return stop if stop[1] > past else None
    record = await sound_round(exchange, past)
    return stop if record is None or stop[1] > (record.samples or 0) else None


async def _damaged(
    exchange: Exchange, recent: range, records: Sequence[RoundRecord]
) -> tuple[int, ...]:
    if not recent and await exchange.damage_of(0):
        return (0,)
    return tuple(sorted(set(recent) - {one.round for one in records}))
