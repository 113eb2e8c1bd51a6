"""Compares runs by the time and the samples that each took to a loss that all have reached."""

import math
from collections.abc import Sequence
from itertools import groupby, pairwise
from operator import attrgetter
from statistics import fmean
from typing import NamedTuple

from gradientmail.commands.runs.history import History
from gradientmail.events.base import shown_seconds
from gradientmail.events.units import EPOCHS, in_unit
from gradientmail.features.metrics.evaluations import Evaluation, is_held_out_loss, loss_rank
from gradientmail.features.metrics.fields import LOSS, mean_loss
from gradientmail.node.records import ExtendedRound

LOSS_MEANS = 20
"""The training loss is noisy, so a run gets at most this many means of it."""
MODELS_IN_WORDS = {"commit": "the global weights", "node": "the nodes' models"}


class Point(NamedTuple):
    """A point of a loss curve: the loss, and the seconds and samples that it took to get there."""

    seconds: float
    samples: float
    value: float


class Curve(NamedTuple):
    """One run's curve of one loss, in the order of training."""

    points: list[Point]
    commits: list[Point]
    """The points that were measured on a commit."""
    measured_on: str
    """The models that were measured, in words."""

    @property
    def result(self) -> float:
        """The lowest loss of a commit if the curve ends with one, and otherwise of any model."""
        ends_with_commit = self.points[-1] in self.commits
        return min(point.value for point in (self.commits if ends_with_commit else self.points))


class Comparison(NamedTuple):
    """The result of comparing runs: a sentence, a table, and all runs' curves for each loss."""

    about: str
    table: list[tuple[str, ...]]
    curves: dict[str, list[Curve]]
    unit: str
    """What the runs count as their samples."""


def compare(histories: Sequence[History], metric: str | None) -> Comparison:
    """Compare by ``metric``; by default by a held-out loss that all have, else the training loss.

    Raises ``ValueError`` if a run lacks that loss, or the times of its rounds.
    """
    shared = set.intersection(*map(_evaluated_names, histories))
    metric = metric or min(sorted(filter(is_held_out_loss, shared)), key=loss_rank, default=LOSS)
    curves = {name: [_curve(history, name) for history in histories] for name in (metric, LOSS)}
    runs = list(zip(histories, curves[metric], strict=True))
    for history, curve in runs:
        if not curve.points:
            names = ", ".join(sorted(shared)) or "none"
            raise ValueError(f"{history.url} has no {metric!r}; evaluations that all have: {names}")

    target = max(curve.result for curve in curves[metric])
    baseline = crossing(curves[metric][0].points, target)
    rows = [_row(history, curve, target, baseline) for history, curve in runs]
    name = "a training loss of" if metric == LOSS else metric
    unit = " or ".join(dict.fromkeys(history.run.manifest.unit_name for history in histories))
    headings = ("run", "nodes", "time", "speedup", unit, "last value", "measured on")
    about = f"Time and {unit} to reach {name} {target:.4g}, a value that all runs reached"
    return Comparison(about, [headings, *rows], curves, unit)


def crossing(points: Sequence[Point], target: float) -> Point | None:
    """Where the straight lines between ``points`` first come down to ``target``, as they must.

    None if the first point is below the target already, since the crossing is unknown then.
    """
    if points[0].value < target:
        return None
    if points[0].value == target:
        return points[0]
    above, below = next(pair for pair in pairwise(points) if pair[1].value <= target)
    return _between(above, below, (above.value - target) / (above.value - below.value))


def _between(start: Point, end: Point, share: float) -> Point:
    return Point(*(a + share * (b - a) for a, b in zip(start, end, strict=True)))


def _row(history: History, curve: Curve, target: float, baseline: Point | None) -> tuple[str, ...]:
    reached = crossing(curve.points, target)
    speedup = "-"
    if baseline and baseline.seconds and reached and reached.seconds:
        speedup = f"{baseline.seconds / reached.seconds:.2f}"
    shown = reached or curve.points[0]
    bound = "" if reached else "<"
    return (
        history.url,
        str(max(len(record.participants) for record in history.records)),
        bound + shown_seconds(shown.seconds),
        speedup,
        f"{bound}{shown.samples:,.{2 if history.run.manifest.unit_name == EPOCHS else 0}f}",
        f"{curve.points[-1].value:.4g}",
        curve.measured_on,
    )


def _evaluated_names(history: History) -> set[str]:
    return {evaluation.name for evaluation in history.evaluations}


def _curve(history: History, name: str) -> Curve:
    if name == LOSS:
        return Curve(_points(history, _training_losses(history)), [], MODELS_IN_WORDS["node"])
    evaluations = _counted_evaluations(history, name)
    commits = [evaluation for evaluation in evaluations if evaluation.is_of_commit]
    models = {MODELS_IN_WORDS.get(found.model, "the loop's metrics=") for found in evaluations}
    return Curve(
        points=_points(history, _means_by_round(evaluations)),
        commits=_points(history, _means_by_round(commits)),
        measured_on=", ".join(sorted(models)),
    )


def _training_losses(history: History) -> dict[int, float]:
    """The mean loss over each equal share of the samples, by the round in the share's middle."""
    records = history.records

    def share_of(record: ExtendedRound) -> int:
        start = records[0].samples_so_far
        span = max(records[-1].samples_so_far - start, 0) + 1
        return (record.samples_so_far - start) * LOSS_MEANS // span

    means: dict[int, float] = {}
    for _, group in groupby(records, share_of):
        share = list(group)
        mean = mean_loss(share)
        if mean is not None:
            means[(share[0].round + share[-1].round + 1) // 2] = mean
    return means


def _counted_evaluations(history: History, name: str) -> list[Evaluation]:
    """A metric's finite values. The nodes' models stand in where commits were rarely measured."""
    named = (evaluation for evaluation in history.evaluations if evaluation.name == name)
    finite = [evaluation for evaluation in named if evaluation.value is not None]
    commits = [evaluation for evaluation in finite if evaluation.is_of_commit]
    if len(commits) > len(finite) / 2:
        return commits
    commit_rounds = {evaluation.round for evaluation in commits}
    return [found for found in finite if found.is_of_commit or found.round not in commit_rounds]


def _means_by_round(evaluations: Sequence[Evaluation]) -> dict[int, float]:
    return {
        number: fmean(evaluation.value or 0.0 for evaluation in group)
        for number, group in groupby(evaluations, attrgetter("round"))
    }


def _points(history: History, values: dict[int, float]) -> list[Point]:
    """Each round's value, with the seconds and the samples since the run's first step."""
    seconds = _elapsed_seconds(history)
    manifest = history.run.manifest
    counts = (record.samples_so_far - manifest.samples for record in history.records)
    samples = [in_unit(count, manifest.unit_name) for count in counts]
    points = []
    for number, value in values.items():
        if number < 0:
            points.append(Point(seconds=0.0, samples=0.0, value=value))
            continue
        position = history.position(number)
        neighbours = (math.floor(position), math.ceil(position))
        before, after = (Point(seconds[index], samples[index], value) for index in neighbours)
        points.append(_between(before, after, position % 1))
    return points


def _elapsed_seconds(history: History) -> list[float]:
    """For each record, the seconds since the run's first step."""
    records = history.records
    if not records or any(record.closed_at is None for record in records):
        raise ValueError(f"{history.url} has no rounds yet, or has not recorded their times")
    first_steps = max((part.steps for part in records[0].participants), default=0)
    began = (records[0].closed_at or 0.0) - first_steps * (records[0].estimates.step or 0.0)
    elapsed = []
    seconds = 0.0
    for record in records:
        # The aggregators' clocks may differ.
        seconds = max(seconds, (record.closed_at or 0.0) - began)
        elapsed.append(seconds)
    return elapsed
