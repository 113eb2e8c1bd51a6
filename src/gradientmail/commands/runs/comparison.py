"""Compares runs by the time and the samples that each took to a loss that all have reached."""

from collections.abc import Sequence
from itertools import groupby, pairwise
from statistics import fmean
from typing import NamedTuple

from gradientmail.commands.runs.history import History
from gradientmail.commands.runs.records import is_held_out_loss
from gradientmail.events.base import shown_seconds
from gradientmail.exchange.curves import LOSS, mean_loss

STRETCHES = 20
"""The training loss is noisy, so a run gets at most this many means of it."""


class Point(NamedTuple):
    """A loss, and the training that it took."""

    seconds: float
    samples: float
    value: float


class Curve(NamedTuple):
    """One run's values of a loss, in order."""

    points: list[Point]
    measured: str
    """Whose model they are of, in words."""


class Comparison(NamedTuple):
    """The verdict as a sentence and a table, and the curves of all runs for each loss."""

    about: str
    table: list[tuple[str, ...]]
    curves: dict[str, list[Curve]]


def compare(histories: Sequence[History], metric: str | None) -> Comparison:
    """Compare by ``metric``; by default by a held-out loss that all have, else the training loss.

    Raises ``ValueError`` if a run lacks that loss, or the times of its rounds.
    """
    shared = set.intersection(*({x.name for x in one.evaluations} for one in histories))
    metric = metric or min(filter(is_held_out_loss, shared), default=LOSS)
    curves = {name: [_curve(one, name) for one in histories] for name in (metric, LOSS)}
    for history, curve in zip(histories, curves[metric], strict=True):
        if not curve.points:
            names = ", ".join(sorted(shared)) or "none"
            raise ValueError(f"{history.url} has no {metric!r}; evaluations that all have: {names}")
    target = max(min(point.value for point in curve.points) for curve in curves[metric])
    first = reaching(curves[metric][0].points, target)
    table: list[tuple[str, ...]] = [
        ("run", "nodes", "time", "speedup", "samples", "last value", "measured on")
    ]
    for history, curve in zip(histories, curves[metric], strict=True):
        point = reaching(curve.points, target)
        row = (
            history.url,
            str(max(len(record.participants) for record in history.records)),
            shown_seconds(point.seconds),
            f"{first.seconds / point.seconds:.2f}" if first.seconds and point.seconds else "-",
            f"{point.samples:,.0f}",
            f"{curve.points[-1].value:.4g}",
            curve.measured,
        )
        table.append(row)
    name = "a training loss of" if metric == LOSS else metric
    about = f"What each run took to {name} {target:.4g}, the lowest that all have reached"
    return Comparison(about, table, curves)


def reaching(points: Sequence[Point], target: float) -> Point:
    """Where the straight lines between ``points`` first come down to ``target``. They must."""
    if points[0].value <= target:
        return points[0]
    above, below = next(pair for pair in pairwise(points) if pair[1].value <= target)
    share = (above.value - target) / (above.value - below.value)
    return Point(*(start + share * (end - start) for start, end in zip(above, below, strict=True)))


def _curve(history: History, name: str) -> Curve:
    places = _places(history)
    values, measured = _training_loss(history) if name == LOSS else _evaluated(history, name)
    return Curve([Point(*places[n], value) for n, value in values.items() if n in places], measured)


def _training_loss(history: History) -> tuple[dict[int, float], str]:
    """The mean over each equal share of the samples, by the round in its middle."""
    records, means = history.records, dict[int, float]()
    start = records[0].samples_so_far
    span = max(records[-1].samples_so_far - start, 0) + 1
    for _, group in groupby(records, lambda x: (x.samples_so_far - start) * STRETCHES // span):
        if (mean := mean_loss(stretch := list(group))) is not None:
            means[stretch[len(stretch) // 2].round] = mean
    return means, "the nodes' models"


def _evaluated(history: History, name: str) -> tuple[dict[int, float], str]:
    """The mean by round. If the commit was measured last, no node's model may do better than it."""
    found = [one for one in history.evaluations if one.name == name and one.value is not None]
    commits = [one for one in found if one.model == "commit"]
    if 2 * len(commits) > len(found):
        found = commits
    elif commits and commits[-1].round == found[-1].round:
        best = min(one.value or 0.0 for one in commits)
        found = [one for one in found if (one.value or 0.0) >= best]
    measured = {one.round for one in commits}
    found = [one for one in found if one.model == "commit" or one.round not in measured]
    means: dict[int, float] = {}
    for number, group in groupby(found, lambda one: one.round):
        means[number] = fmean(one.value or 0.0 for one in group)
    words = {"commit": "the commit", "node": "the nodes' models"}
    return means, ", ".join(sorted({words.get(one.model, "the loop's metrics=") for one in found}))


def _places(history: History) -> dict[int, tuple[float, float]]:
    """By round, the seconds and samples since the run's first step."""
    records = history.records
    if not records or any(one.closed_at is None for one in records):
        raise ValueError(f"{history.url} has no rounds yet, or has not recorded their times")
    steps = max((part.steps for part in records[0].participants), default=0)
    began = (records[0].closed_at or 0.0) - steps * (records[0].estimates.step or 0.0)
    places, seconds = {-1: (0.0, 0.0)}, 0.0
    for one in records:
        seconds = max(seconds, (one.closed_at or 0.0) - began)  # the closers' clocks may differ
        places[one.round] = seconds, float(one.samples_so_far - history.run.manifest.samples)
    return places
