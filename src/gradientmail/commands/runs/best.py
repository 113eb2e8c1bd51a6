"""Finds and describes a run's best model: the kept round with the best evaluation."""

from collections.abc import Sequence

from gradientmail.commands.runs.records import newest_round, shown_value
from gradientmail.features.metrics.best import best_after, recent_offers
from gradientmail.features.metrics.evaluations import Evaluation, EvaluationLog
from gradientmail.features.metrics.fields import Best
from gradientmail.node.records import ExtendedExchange, ExtendedRound
from gradientmail.node.run import ExtendedRun

BEST_HELP = "use the model with the best evaluation, as shown by status -v"


async def best_of(
    exchange: ExtendedExchange,
    run: ExtendedRun,
    latest: ExtendedRound | None,
    stored: Sequence[Evaluation],
) -> Best | None:
    """The state that the trainers have ended with, or else the best by all evaluations."""
    log = EvaluationLog(exchange.mailbox, exchange.run_id)
    settled = await log.settled(latest.round if latest else -1)
    return settled or best_after(run, latest, recent_offers(run, latest, stored))


async def read_best(exchange: ExtendedExchange, run: ExtendedRun) -> Best:
    """The run's best state; ``ValueError`` if it has none."""
    stored = await EvaluationLog(exchange.mailbox, exchange.run_id).summary()
    newest = await newest_round(exchange, run)
    latest = await exchange.round(newest) if newest >= 0 else None
    best = await best_of(exchange, run, latest, stored)
    if best is None:
        metric = run.algorithm.best_metric
        needed = f"the metric {metric!r}" if metric else "a validation loss, such as eval_loss,"
        raise ValueError(
            f"the run keeps no best state. It needs {needed} from a trainer's evaluation or "
            "session.log_evaluation, and keep_every must not be 0"
        )
    return best


def in_words(best: Best) -> str:
    """The state, its loss, and the model on which that was measured."""
    state = f"round {best.round}" if best.round >= 0 else "the initial parameters"
    loss = f"{best.name} {shown_value(best.value)}"
    if best.model == "commit" and best.measured == best.round:
        return f"{state}, with {loss}"
    model = "the global weights" if best.model == "commit" else f"{best.learner}'s local model"
    when = f"at round {best.measured}" if best.measured >= 0 else "before the first round"
    return f"{state}, nearest to {loss} of {model} {when}"
