"""Gives the trainers of all nodes one best model, which ``export --best`` writes too.

A node's checkpoints hold its local weights, which no other node has. So the result is the run's
best state. Late evaluations could still change that, so the first node to end settles it.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist

from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.errors import GradientMailError
from gradientmail.events import CheckpointCaution
from gradientmail.features.metrics.best import best_after, better, recent_offers
from gradientmail.features.metrics.evaluations import EvaluationLog
from gradientmail.features.metrics.fields import Best
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run import ExtendedRun, read_run
from gradientmail.session import lookup
from gradientmail.session.align import align_to

MOST_LAG = 0.2
"""Local weights are evaluated between two global states. If those are further apart than this share
of the job, as in a short job or after an outage, the run's best state may be much worse."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """The run's best state after the round ``last``."""

    best: Best
    last: int
    is_settled: bool
    run_id: str


def find_best(trainer_session: TrainerSession, metric: str, mode: str) -> Candidate | None:
    """Return the run's best state by this metric, or warn if it has none. On the first rank."""

    async def read(exchange: ExtendedExchange) -> Candidate | None:
        run, log, commits = await _open(exchange)
        if run.rules.keep_every == 0:
            return None
        last = commits.next_round - 1
        settled = await log.settled(last)
        offers = recent_offers(run, commits.latest, await log.summary())
        best = settled or best_after(run, commits.latest, offers)
        if best is None or (best.name, run.algorithm.best_mode) != (metric, mode):
            warn(trainer_session, f"the run keeps no best state by {metric}")
        elif settled is None and await _lag(exchange, run, best) > MOST_LAG:
            warn(trainer_session, f"the run has no global weights close to the best {metric}")
        else:
            return Candidate(best, last, settled is not None, log.run_id)
        return None

    try:
        return lookup.read_run(trainer_session.arguments.mailbox, read)
    except (GradientMailError, OSError) as error:
        warn(trainer_session, f"the run's best state cannot be read ({error})")
        return None


def settle(trainer_session: TrainerSession, best: Best, last: int) -> Best:
    """Return the result: ``best``, newer global weights that beat it, or another node's choice.

    A node that has found the job ended makes no choice of its own.
    """

    async def choose(exchange: ExtendedExchange) -> Best:
        run, log, commits = await _open(exchange)
        if trainer_session.found_ended:
            return await log.settled(last) or best
        offers = recent_offers(run, commits.latest, await log.summary())
        exact = (offer for offer in offers if offer.model == "commit")
        return await log.settle(last, better(run, best, exact) or best)

    with suppress(GradientMailError, OSError):
        return lookup.read_run(trainer_session.arguments.mailbox, choose)
    return best


def load_round(number: int, model: Any, trainer_session: TrainerSession, ranks: int) -> None:
    """Load the global weights of a kept round into ``model``. All ranks call it."""
    arguments = trainer_session.arguments
    group = arguments.session.get("group", dist.group.WORLD if ranks > 1 else None)
    buffers = arguments.session.get("buffers")
    align_to(number, model, arguments.mailbox, buffers=buffers, group=group)


def warn(trainer_session: TrainerSession, detail: str) -> None:
    """Say why the trainer does not get the run's best model."""
    advice = "The trainer keeps its own best checkpoint, which may differ from other nodes'"
    trainer_session.emit(CheckpointCaution(subject="best model", detail=detail, advice=advice))


async def _lag(exchange: ExtendedExchange, run: ExtendedRun, best: Best) -> float:
    """The share of the job between the best state and the last one before the evaluation."""

    async def samples(number: int) -> int:
        record = await exchange.readable_round(number) if number >= 0 else None
        return 0 if record is None else record.samples_so_far

    before = max(best.measured, best.round - len(run.fragments))
    distance = abs(await samples(best.round) - await samples(before))
    return distance / (run.algorithm.total_samples or 1)


async def _open(exchange: ExtendedExchange) -> tuple[ExtendedRun, EvaluationLog, CommitLog]:
    manifest = await exchange.manifest()
    if manifest is None:
        raise GradientMailError("the run has been deleted")
    run = read_run(manifest)
    log = EvaluationLog(exchange.mailbox, manifest.run_id)
    return run, log, await lookup.commit_log(exchange, run)
