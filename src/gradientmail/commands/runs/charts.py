"""One HTML page that plots the whole history of a run or compares several, and works offline."""

import json
import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.resources import files
from itertools import groupby, pairwise
from statistics import fmean

from gradientmail.commands.runs.best import in_words
from gradientmail.commands.runs.bill import MONTH_SECONDS, Prices, monthly_dollars, workload_of
from gradientmail.commands.runs.comparison import Comparison
from gradientmail.commands.runs.conditions import conditions_of
from gradientmail.commands.runs.history import History
from gradientmail.commands.runs.learners import merged_share
from gradientmail.commands.runs.overview import PHASES
from gradientmail.commands.runs.records import (
    held_out_first,
    is_headline,
    mean_metrics,
    newest_values,
    newest_with_metrics,
    shown_progress,
    shown_value,
)
from gradientmail.commands.runs.timeline import GAP
from gradientmail.events.base import counted, shown_bytes, shown_seconds
from gradientmail.events.units import in_speed_unit, in_unit, speed_unit
from gradientmail.features.departures.node_states import FEW_ROUNDS
from gradientmail.features.diagnostics.curves import samples_per_second
from gradientmail.features.diagnostics.speedups import speedup_of
from gradientmail.features.metrics.evaluations import Evaluation
from gradientmail.features.metrics.fields import LOSS, mean_loss
from gradientmail.features.timing.costs import EGRESS, GB
from gradientmail.mailbox.urls import is_on_a_disk
from gradientmail.node.records import ExtendedRound

MOST_METRICS = 8
"""Up to this many regular metrics get a chart, and as many rare ones."""
MOST_LEARNERS = 24
"""Up to this many nodes get their own line. Those in the most rounds are chosen."""
MOST_POINTS = 500
"""A line of evaluations is thinned to about this many points, one for each pixel."""
MAIN_SETTINGS = re.compile(r"length|data|model\.model_type|optimizer\.0(\.lr)?:|.*scheduler_type")
"""The page begins with these lines of the job's description."""

MERGED = "1"
REJECTED = "x"
ABSENT = "0"

type Series = list[float | None]
"""One value for each record that was read; None where there is none."""


def as_html(data: Mapping[str, object]) -> str:
    """The page with ``data`` embedded, escaped so that no text from a run can become markup."""
    text = json.dumps(data, separators=(",", ":")).replace("<", "\\u003c")
    page = files("gradientmail.commands.runs").joinpath("charts.html").read_text("utf-8")
    return page.replace("DATA", text, 1)


def comparison_data(histories: Sequence[History], comparison: Comparison) -> dict[str, object]:
    """The data of a page for several runs."""
    charts = []
    for name, curves in comparison.curves.items():
        lines = [
            {"points": _thinned(curve.points), "last_commit": curve.commits[-1:]}
            for curve in curves
        ]
        charts.append(("Training loss" if name == LOSS else name, lines))
    return {
        "title": f"{len(histories)} runs",
        "about": comparison.about,
        "table": comparison.table,
        "unit": comparison.unit,
        "runs": [history.url for history in histories],
        "curves": charts,
    }


def run_data(history: History) -> dict[str, object]:
    """The data of a page for one run."""
    run = history.run
    records = history.records
    attendance = Counter(part.learner for record in records for part in record.participants)
    names = sorted(name for name, _ in attendance.most_common(MOST_LEARNERS))
    presence_note = "One row per node"
    if len(names) < len(attendance):
        presence_note = f"The {len(names)} most active of {len(attendance)} nodes"
    times = [record.closed_at for record in records]
    unit = run.manifest.unit_name
    samples = [record.samples and in_unit(record.samples, unit) for record in records]
    rates = (rate for stretch in history.stretches() for rate in _rates(stretch))
    stints = _stints(history)
    job = history.job.lines() if history.job else ()
    headline_charts, rare_charts = _evaluation_charts(history)
    return {
        "title": history.url,
        "about": f"{sum(spec.count for spec in run.schema):,} parameters in "
        f"{counted(len(run.fragments), 'fragment')}, created by {run.manifest.created_by}",
        "job": sorted(job, key=lambda line: not MAIN_SETTINGS.match(line)),
        "facts": _facts(history, learners=len(attendance)),
        "findings": _findings(history),
        "state": _state(history),
        "timeline": [
            (event.at, event.round, event.node, event.what, event.detail)
            for event in history.timeline
        ],
        "unit": unit,
        "speed_unit": speed_unit(unit),
        "rounds": [record.round for record in records],
        "fragments": len(run.fragments),
        "times": None if None in times else times,
        "samples": None if None in samples else samples,
        "breaks": _breaks([stint for own in stints.values() for stint in own], history),
        "loss": _rounded([mean_loss([record]) for record in records]),
        "evaluations": headline_charts,
        "rare_metrics": rare_charts,
        "metrics": _regular_metrics(history),
        "rate": _rounded([rate and in_speed_unit(rate, unit) for rate in rates]),
        "cosine": _by_period(records, [record.cosine for record in records]),
        "quorum": _by_period(records, [record.quorum_seconds for record in records]),
        "grace": _by_period(records, [record.grace_seconds for record in records]),
        "sync": _by_period(records, [record.estimates.sync for record in records]),
        "presence_note": presence_note,
        "learners": [_learner(name, history, stints[name]) for name in names],
    }


# The figures above the charts


def _facts(history: History, learners: int) -> list[tuple[str, str]]:
    records = history.records
    metric = _own_metric(history)
    headlines = [found for found in newest_values(history.evaluations) if found.name == metric]
    times = [record.closed_at for record in records if record.closed_at is not None]
    seconds = times[-1] - times[0] if times else 0.0
    time_label = "time" if len(times) == len(records) else "recorded time"
    last_loss = mean_loss(newest_with_metrics(history.run, records))
    traffic = _traffic(history)
    rounds_per_record = history.rounds / max(len(records), 1)
    uploaded = rounds_per_record * sum(up for up, _ in traffic)
    downloaded = rounds_per_record * sum(down for _, down in traffic)
    best = history.best
    facts = [
        ("training loss", "-" if last_loss is None else shown_value(last_loss)),
        *((f"{found.name}, {found.source}", shown_value(found.value)) for found in headlines),
        *([(f"best: {in_words(best)}", shown_value(best.value))] if best else []),
        ("rounds", f"{history.rounds:,}"),
        ("nodes", f"{learners:,}"),
        (time_label, shown_seconds(seconds) if times else "-"),
        ("traffic", shown_bytes(round(uploaded + downloaded))),
    ]
    if is_on_a_disk(history.url):
        return facts
    return [
        *facts,
        ("estimated cost on AWS S3", f"${_dollars(history, seconds):,.2f}" if seconds > 0 else "-"),
        ("extra egress cost outside AWS", f"${downloaded / GB * EGRESS['AWS']:,.2f}"),
    ]


def _findings(history: History) -> list[str]:
    """What the other nodes have gained the run, and what has cost much of that."""
    run = history.run
    speedup = speedup_of(history.records, run.manifest, run.algorithm.total_samples)
    sentences = [*(speedup.sentences() if speedup else ()), *conditions_of(speedup)]
    return [text[0].upper() + text[1:] for text in sentences]


def _state(history: History) -> str:
    """Whether the run is finished, and otherwise how far it has come."""
    state = PHASES[history.phase].capitalize()
    if history.phase in ("finished", "left"):
        return state
    done = "" if history.progress is None else f": {shown_progress(history.progress)} done"
    return f"{state}, and is not finished{done}"


def _traffic(history: History) -> list[tuple[float, float]]:
    """For each record, the bytes that all nodes uploaded and downloaded."""
    costs = history.run.costs
    return [
        costs.moved(costs.parts[record.fragment], len(record.participants))
        for record in history.records
    ]


def _dollars(history: History, seconds: float) -> float:
    """The cost of the run's requests and storage on S3 Standard, for nodes in the same region."""
    nodes = round(fmean(len(record.participants) for record in history.records))
    workload = replace(workload_of(history.run, history.records), nodes=max(nodes, 1))
    monthly = monthly_dollars(workload, Prices())
    monthly_rounds = MONTH_SECONDS / workload.round_seconds
    per_round = (monthly["PUT"] + monthly["LIST"] + monthly["GET"]) / monthly_rounds
    return per_round * history.rounds + monthly["storage"] * seconds / MONTH_SECONDS


# Metrics


def _own_metric(history: History) -> str | None:
    """The metric that selects the run's best model, or else its first evaluation metric."""
    if history.best:
        return history.best.name
    names = (found.name for found in history.evaluations if is_headline(found))
    return history.run.algorithm.best_metric or min(names, key=held_out_first, default=None)


def _evaluation_charts(history: History) -> tuple[list[object], list[object]]:
    """The charts of evaluations, the run's own metric first, and those of other rare metrics."""
    by_name: dict[str, list[Evaluation]] = {}
    for evaluation in history.evaluations:
        if evaluation.value is not None:
            by_name.setdefault(evaluation.name, []).append(evaluation)
    headlines = {evaluation.name for evaluation in filter(is_headline, history.evaluations)}
    own = _own_metric(history)
    names = sorted(
        by_name, key=lambda name: (name != own, name not in headlines, held_out_first(name))
    )
    before: list[object] = []
    after: list[object] = []
    for name in names[:MOST_METRICS]:
        charts = before if name in headlines else after
        charts.append((name, _evaluation_lines(history, by_name[name])))
    return before, after


def _evaluation_lines(history: History, evaluations: Sequence[Evaluation]) -> list[object]:
    """A line for the commit and one for each node. A point is a position and a value."""
    by_source: dict[tuple[str, str], list[Evaluation]] = {}
    for evaluation in evaluations:
        learner = "" if evaluation.is_of_commit else evaluation.learner
        by_source.setdefault((learner, evaluation.source), []).append(evaluation)
    lines: list[object] = []
    for learner, source in sorted(by_source)[: 1 + MOST_LEARNERS]:
        shown = _thinned(by_source[learner, source])
        positions = [round(history.position(evaluation.round), 3) for evaluation in shown]
        values = _rounded([evaluation.value for evaluation in shown])
        points = list(zip(positions, values, strict=True))
        lines.append({"name": source, "learner": learner, "points": points})
    return lines


def _regular_metrics(history: History) -> list[tuple[str, Series]]:
    """The metrics that only the records have, except the loss, with their means in each round."""
    evaluated = {evaluation.name for evaluation in history.evaluations}
    means = [mean_metrics([record]) for record in history.records]
    counts = Counter(name for metrics in means for name in metrics if name not in evaluated)
    names = sorted(name for name, _ in counts.most_common(MOST_METRICS))
    return [(name, _rounded([metrics.get(name) for metrics in means])) for name in names]


def _rates(stretch: Sequence[ExtendedRound]) -> Series:
    """The samples a second in consecutive rounds."""
    times = [record.closed_at for record in stretch]
    durations = [end - start if start and end else 0.0 for start, end in pairwise(times)]
    return _by_period(stretch, samples_per_second(stretch), weights=[0.0, *durations])


# Nodes


def _learner(name: str, history: History, stints: Sequence[range]) -> dict[str, object]:
    parts = [record.part_of(name) for record in history.records]
    return {
        "name": name,
        "presence": "".join(_presence(name, record) for record in history.records),
        "loss": _rounded([dict(part.metrics).get(LOSS) if part else None for part in parts]),
        "merged": _mean_merged_share(name, history),
        "breaks": _breaks(stints, history),
    }


def _presence(name: str, record: ExtendedRound) -> str:
    if part := record.part_of(name):
        return MERGED if part.scale else REJECTED
    return REJECTED if name in dict(record.rejected) else ABSENT


def _mean_merged_share(name: str, history: History) -> float | None:
    shares = []
    for stretch in history.stretches():
        parts = ((record, record.part_of(name)) for record in stretch)
        contributions = [(record, part) for record, part in parts if part]
        share = merged_share(contributions, len(history.run.fragments))
        if share is not None:
            shares.append(share)
    return fmean(shares) if shares else None


def _stints(history: History) -> dict[str, list[range]]:
    """By node, the indices of the records from each arrival to the next absence or restart."""
    longest_gap = max(len(history.run.fragments), FEW_ROUNDS)
    stints: dict[str, list[range]] = {}
    last_steps: dict[str, int] = {}
    for index, record in enumerate(history.records):
        for part in record.participants:
            own = stints.setdefault(part.learner, [])
            has_restarted = part.local_step < last_steps.get(part.learner, 0)
            if own and not has_restarted and index - own[-1].stop <= longest_gap:
                own[-1] = range(own[-1].start, index + 1)
            else:
                own.append(range(index, index + 1))
            last_steps[part.learner] = part.local_step
    return stints


def _breaks(stints: Sequence[range], history: History) -> list[float]:
    """The positions at which a line is interrupted: between ``stints``, and in the run's gaps."""
    breaks = [history.position(each.round) - 0.5 for each in history.timeline if each.what == GAP]
    covered = -1
    for stint in sorted(stints, key=lambda stint: stint.start):
        if 0 <= covered < stint.start:
            breaks.append((covered + stint.start) / 2)
        covered = max(covered, stint[-1])
    return sorted(set(breaks))


# Series


def _by_period(
    records: Sequence[ExtendedRound], values: Series, weights: Sequence[float] = ()
) -> Series:
    """For each round, the weighted mean over its sync interval, since fragments differ."""
    means: Series = []
    for _, indices in groupby(range(len(records)), lambda index: records[index].version):
        period = [(values[index], weights[index] if weights else 1.0) for index in indices]
        known = [(value, weight) for value, weight in period if value is not None and weight > 0]
        total = sum(weight for _, weight in known)
        mean = sum(value * weight for value, weight in known) / total if known else None
        means += [mean] * len(period)
    return _rounded(means)


def _thinned[T](points: Sequence[T]) -> list[T]:
    """About ``MOST_POINTS`` evenly spaced points, with the first and the last."""
    stride = max(math.ceil(len(points) / MOST_POINTS), 1)
    return [*points[:-1:stride], *points[-1:]]


def _rounded(values: Series) -> Series:
    """The values with five digits. Those that could round to infinity, which JSON lacks, go."""
    return [
        float(f"{value:.5g}") if value is not None and abs(value) < 1e308 else None
        for value in values
    ]
