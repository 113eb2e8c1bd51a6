"""The current state of a run, read from its newest records and its leases."""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gradientmail.commands.runs.best import best_of
from gradientmail.commands.runs.kept import KeptRound, MeanCache, read_kept_rounds
from gradientmail.commands.runs.learners import LearnerStatus
from gradientmail.commands.runs.overview import Overview, Phase, is_reached, observe
from gradientmail.commands.runs.records import (
    RECENT,
    mean_metrics,
    newest_values,
    newest_with_metrics,
    read_records,
    step_metrics,
)
from gradientmail.events.speedup import Speedup
from gradientmail.events.units import SAMPLES
from gradientmail.features.admission.jobs import Job, JobLog
from gradientmail.features.departures.node_histories import JOINED
from gradientmail.features.diagnostics.curves import period_limit, period_steps
from gradientmail.features.diagnostics.speedups import speedup_of
from gradientmail.features.job.keys import END, early_stop_key
from gradientmail.features.metrics.evaluations import Evaluation, EvaluationLog, is_held_out_loss
from gradientmail.features.metrics.fields import Best, mean_loss
from gradientmail.features.sharding.keys import CATALOG
from gradientmail.node.records import ExtendedExchange, ExtendedRound
from gradientmail.node.run import ExtendedRun

OLDER = 14
"""Up to this many older rounds are sampled for their losses."""
YOUNG = 500
"""The cosines of a run's first rounds are read until the run reaches this round."""
FIRST_ROUNDS = 3
"""In this many first rounds, nodes that read the same data are still at the same batches."""


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a run. The fields are the keys of ``status --json``.

    Times are seconds since 1970 by the nodes' clocks. The published format has none.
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
    """The total number of samples that the nodes have trained on."""
    loss: float | None
    """The training loss. Like ``metrics``, it is the mean over each fragment's newest round."""
    cosine: float | None
    """The newest rounds' mean cosine of pseudo-gradients. One round's may be high on any data."""
    learners: tuple[LearnerStatus, ...]
    losses: tuple[tuple[int, float], ...]
    """Pairs of round and mean loss, in order: a sample of older rounds, then the newest ones."""
    metrics: Mapping[str, float]
    first_cosine: float | None
    """The median cosine of the first rounds; None unless all their nodes are still live."""
    grace_share: float
    """The share of their time that the newest rounds spent waiting for slower nodes."""
    stop: tuple[str, int] | None
    """The stop request's unit (``round`` or ``samples``) and number, unless it is outdated."""
    damaged: tuple[int, ...]
    """The recent rounds whose records are missing or unreadable."""
    joined_at: float
    """When the first of the present nodes joined; 0 if unknown."""
    loss_trend: tuple[tuple[int, float], ...]
    """The same as ``losses``."""
    kept: tuple[tuple[int, float | None], ...]
    """The ``round`` and ``value`` of each of ``kept_rounds``."""
    kept_rounds: tuple[KeptRound, ...]
    """The older rounds whose whole model is kept, each with a loss."""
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
    best: Best | None = None
    """The state that the run keeps for its lowest held-out loss."""
    ends_by_count: str = ""
    """Why the job ends by its count of samples, if it does, and not with its last example."""
    lacks_state: bool = False
    """Whether the mailbox has refused the newest values of the model's changing buffers."""
    is_cut_short: bool = False
    """Whether a node has ended the run for good."""
    deals_data: bool = False
    """Whether the nodes let the run shard their data."""
    stopped_early: bool = False
    """Whether a trainer has stopped early, and no round has followed. The run can be continued."""
    unit: str = SAMPLES
    """``steps`` or ``epochs`` (of 10⁹ samples), if the run counts those in place of samples."""
    job: Job | None = None
    """The description of the run's job, if it has one."""
    speedup: Speedup | None = None
    phase: Phase = "training"
    commit_seconds: float | None = None
    """The age of the newest round."""
    ignores_stop: bool = False
    """Whether a node has trained on after ``passed_stop``, without having been restarted."""

    @property
    def is_finished(self) -> bool:
        """Whether the run trains no more."""
        return self.phase == "finished"

    @property
    def stop_reached(self) -> bool:
        """Whether the run has reached the requested stopping point."""
        return is_reached(self.stop, self.round, self.samples)


async def read_status(
    exchange: ExtendedExchange, run: ExtendedRun, now: float, cache: MeanCache | None = None
) -> Status:
    """Read the state at the time ``now``. Repeated calls save requests by sharing a ``cache``."""
    if cache is None:
        cache = {}
    overview = await observe(exchange, run, now)
    newest = overview.newest
    recent = range(newest + 1)[-RECENT:]
    records = overview.records
    learners = overview.learners
    round_seconds = overview.round_seconds
    graces = [record.grace_seconds for record in records[1:]]
    speed = sum(learner.tokens_per_second or 0.0 for learner in learners if learner.is_training)
    samples_left = (run.algorithm.total_samples or 0) * (1 - (overview.progress or 0.0))

    with_metrics = newest_with_metrics(run, records)
    losses = await _losses(exchange, recent, records)
    stored = await EvaluationLog(exchange.mailbox, exchange.run_id).summary()
    evaluations = [*stored, *step_metrics(records, is_held_out_loss)]
    kept_rounds = await read_kept_rounds(exchange, run, newest, evaluations, cache)
    cosines = [cosine for cosine in _cosines(run, records) if cosine is not None]
    described = await JobLog(exchange.mailbox, exchange.run_id).newest()
    is_young = FIRST_ROUNDS <= newest < YOUNG
    return Status(
        parameters=sum(spec.count for spec in run.schema),
        fragments=len(run.fragments),
        options=run.manifest.algorithm,
        created_by=run.manifest.created_by,
        created_at=run.manifest.created_at,
        round=newest,
        committed_at=records[-1].closed_at if records else None,
        rounds_per_hour=3600 / round_seconds if round_seconds else None,
        tokens_per_second=speed or None,
        samples=records[-1].samples if records else None,
        loss=mean_loss(with_metrics),
        cosine=statistics.fmean(cosines) if len(cosines) > 1 else None,
        learners=learners,
        losses=losses,
        metrics=mean_metrics(with_metrics),
        first_cosine=await _first_cosine(exchange, run, learners) if is_young else None,
        grace_share=statistics.fmean(graces) / round_seconds if round_seconds else 0.0,
        stop=overview.stop,
        damaged=await _damaged(exchange, recent, records),
        joined_at=overview.joined_at,
        loss_trend=losses,
        period=await _period(exchange, run, recent, records),
        period_limit=period_limit(records[-1]) if records else "",
        kept=tuple((kept.round, kept.value) for kept in kept_rounds),
        kept_rounds=kept_rounds,
        passed_stop=overview.passed_stop,
        progress=overview.progress,
        seconds_left=samples_left / speed if speed and overview.progress is not None else None,
        evaluations=tuple(newest_values(evaluations)),
        best=await best_of(exchange, run, records[-1] if records else None, stored),
        ends_by_count="" if overview.count_reason is None else overview.count_reason.sentence(),
        lacks_state=any(record.lacks_state for record in records[-1:]),
        is_cut_short=END in overview.leases and overview.progress != 1,
        stopped_early=early_stop_key(newest + 1) in overview.leases,
        deals_data=bool(await exchange.keys(CATALOG)),
        unit=run.manifest.unit_name,
        job=None if described is None else described.job,
        speedup=speedup_of(records, run.manifest, run.algorithm.total_samples),
        phase=overview.phase,
        commit_seconds=overview.commit_seconds,
        ignores_stop=await _ignores_stop(exchange, overview),
    )


async def _ignores_stop(exchange: ExtendedExchange, overview: Overview) -> bool:
    """Whether a node in the newest round had joined before the run reached its stop request."""
    if overview.passed_stop is None:
        return False
    earlier = (entry for entry in overview.fleet.journal if entry.round <= overview.newest)
    joined = {entry.learner: entry.round for entry in earlier if entry.kind == JOINED}
    names = (part.learner for record in overview.records[-1:] for part in record.participants)
    joins = [joined[name] for name in names if name in joined]
    if not joins:
        return False
    before = await read_records(exchange, range(min(joins))[-1:])
    samples = before[0].samples if before else None
    return not is_reached(overview.passed_stop, min(joins) - 1, samples)


async def _losses(
    exchange: ExtendedExchange, recent: range, records: Sequence[ExtendedRound]
) -> tuple[tuple[int, float], ...]:
    older = await read_records(exchange, range(0, recent.start, 1 + recent.start // OLDER))
    means = [(record.round, mean_loss([record])) for record in (*older, *records)]
    return tuple((number, loss) for number, loss in means if loss is not None)


async def _period(
    exchange: ExtendedExchange, run: ExtendedRun, recent: range, records: Sequence[ExtendedRound]
) -> int | None:
    # A sync interval of 24 fragments lies between 25 records, and its rounds may be far from equal.
    before = await read_records(exchange, range(recent.start)[-1:])
    return period_steps([*before, *records], len(run.fragments))


def _cosines(run: ExtendedRun, records: Sequence[ExtendedRound]) -> list[float | None]:
    """The cosines of the fragments in which parallel pseudo-gradients mean something."""
    return [record.cosine for record in records if record.fragment not in run.always_parallel]


async def _first_cosine(
    exchange: ExtendedExchange, run: ExtendedRun, learners: Sequence[LearnerStatus]
) -> float | None:
    first = await read_records(exchange, range(FIRST_ROUNDS))
    live = {found.learner for found in learners if found.state == "live"}
    if any(part.learner not in live for record in first for part in record.participants):
        return None
    cosines = [cosine or 0.0 for cosine in _cosines(run, first)]
    return statistics.median_low(cosines) if cosines and not run.averaged else None


async def _damaged(
    exchange: ExtendedExchange, recent: range, records: Sequence[ExtendedRound]
) -> tuple[int, ...]:
    if not recent and await exchange.damage_of(0):
        return (0,)
    return tuple(sorted(set(recent) - {record.round for record in records}))
