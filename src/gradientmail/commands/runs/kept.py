"""Finds the loss of each older model that a run keeps, so that a user can choose among them."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

from gradientmail.commands.runs.records import read_records, step_metrics
from gradientmail.features.metrics.evaluations import Evaluation, held_out_losses, is_held_out_loss
from gradientmail.features.metrics.fields import LOSS, mean_loss
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run import ExtendedRun

MOST_KEPT = 20
"""Only the newest kept rounds are listed, this many at most."""
MEAN_ROUNDS = 32
"""The training loss is averaged over this many rounds, since one round may hold a single batch."""

type MeanCache = dict[tuple[str, int], float | None]
"""Mean training losses by run id and last round. Records never change, so they are read once."""


@dataclass(frozen=True, slots=True)
class KeptRound:
    """A round whose whole model is kept. The fields are keys of ``status --json``."""

    round: int
    metric: str
    """The name of the held-out loss, or ``loss`` for the mean training loss."""
    value: float | None
    """The metric's value; None if it was not measured, or is not finite."""
    measured: tuple[int, int] | None
    """The first and the last round in which the value was measured, if it was."""


async def read_kept_rounds(
    exchange: ExtendedExchange,
    run: ExtendedRun,
    newest: int,
    stored: Sequence[Evaluation],
    cache: MeanCache,
) -> tuple[KeptRound, ...]:
    """The kept rounds with their held-out losses, or with mean training losses if none has one."""
    all_kept = run.kept_rounds(newest)
    listed = all_kept[-MOST_KEPT:]
    records = await read_records(exchange, listed)
    losses = held_out_losses([*stored, *step_metrics(records, is_held_out_loss)])
    nearest = _nearest_evaluations([-1, *all_kept, newest], losses)
    if nearest.keys().isdisjoint(listed):
        return tuple([await _with_training_loss(exchange, number, cache) for number in listed])
    return tuple(_with_evaluation(number, losses[0].name, nearest.get(number)) for number in listed)


def _nearest_evaluations(
    states: Sequence[int], evaluations: Sequence[Evaluation]
) -> dict[int, Evaluation]:
    """The nearest evaluation of each of the sorted rounds ``states``. Each is used once."""
    candidates: dict[int, list[Evaluation]] = {}
    for evaluation in evaluations:
        index = bisect_left(states, evaluation.round)
        neighbours = states[max(index - 1, 0) : index + 1]
        _, state = min((abs(state - evaluation.round), state) for state in neighbours)
        candidates.setdefault(state, []).append(evaluation)
    return {state: _nearest_to(state, found) for state, found in candidates.items()}


def _nearest_to(number: int, evaluations: Sequence[Evaluation]) -> Evaluation:
    """The evaluation nearest to a round. The commit's wins a tie."""
    return min(evaluations, key=lambda found: (abs(found.round - number), not found.is_of_commit))


def _with_evaluation(number: int, metric: str, evaluation: Evaluation | None) -> KeptRound:
    if evaluation is None:
        return KeptRound(number, metric, value=None, measured=None)
    return KeptRound(number, metric, evaluation.value, (evaluation.round, evaluation.round))


async def _with_training_loss(
    exchange: ExtendedExchange, number: int, cache: MeanCache
) -> KeptRound:
    rounds = range(number + 1)[-MEAN_ROUNDS:]
    key = (exchange.run_id, number)
    if key not in cache:
        cache[key] = mean_loss(await read_records(exchange, rounds))
    measured = None if cache[key] is None else (rounds[0], number)
    return KeptRound(number, LOSS, cache[key], measured)
