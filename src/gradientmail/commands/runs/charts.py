"""One HTML page that plots the whole history of a run or compares several, and works offline."""

import json
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from importlib.resources import files
from itertools import groupby, pairwise

from gradientmail.commands.runs.bill import MONTH_SECONDS, Prices, monthly_dollars, plan_of
from gradientmail.commands.runs.comparison import Comparison
from gradientmail.commands.runs.history import History
from gradientmail.commands.runs.learners import merged_share
from gradientmail.commands.runs.records import headline_first, headlines, mean_metrics, newest_rated
from gradientmail.costs import EGRESS, GB
from gradientmail.events.base import counted, shown_bytes, shown_seconds
from gradientmail.exchange.curves import LOSS, mean_loss, samples_per_second
from gradientmail.exchange.records import RoundRecord
from gradientmail.run import Run

MOST_METRICS = 8
"""Up to this many metrics besides the loss get a chart. The most often reported are chosen."""
MOST_LEARNERS = 24
"""Up to this many learners get their own line. Those in the most rounds are chosen."""


def as_html(data: Mapping[str, object]) -> str:
    """The page with ``data`` embedded, escaped so that no text from a run can become markup."""
    text = json.dumps(data, separators=(",", ":")).replace("<", "\\u003c")
    page = files("gradientmail.commands.runs").joinpath("charts.html").read_text("utf-8")
    return page.replace("DATA", text, 1)


def compared(histories: Sequence[History], comparison: Comparison) -> dict[str, object]:
    """The data of a page for several runs."""
    return {
        "title": f"{len(histories)} runs",
        "about": comparison.about,
        "table": comparison.table,
        "runs": [one.url for one in histories],
        "curves": [
            ("Training loss" if name == LOSS else name, [curve.points for curve in curves])
            for name, curves in comparison.curves.items()
        ],
    }


def columns(history: History) -> dict[str, object]:
    """The page's data. Each series has one value per round, and None marks a missing value."""
    run, records = history.run, history.records
    counts = Counter(part.learner for record in records for part in record.participants)
    names = sorted(name for name, _ in counts.most_common(MOST_LEARNERS))
    times = [record.closed_at for record in records]
    samples = [record.samples for record in records]
    last_loss = mean_loss(newest_rated(run, records))
    traffic = [run.costs.moved(run.costs.parts[x.fragment], len(x.participants)) for x in records]
    egress = sum(down for _, down in traffic) / GB * EGRESS["AWS"]
    seconds = [0.0, *(end - start if start and end else 0.0 for start, end in pairwise(times))]
    more = len(counts) - len(names)
    total = sum(up + down for up, down in traffic)
    known = [time for time in times if time is not None]
    return {
        "title": history.url,
        "about": f"{sum(spec.count for spec in run.schema):,} parameters in "
        f"{counted(len(run.fragments), 'fragment')}, created by {run.manifest.created_by}",
        "facts": [
            *_headlines(history),
            ["rounds", f"{len(records):,}"],
            ["learners", f"{len(counts):,}"],
            [
                "time" if len(known) == len(times) else "time, as far as recorded",
                shown_seconds(known[-1] - known[0]) if known else "-",
            ],
            ["last loss", "-" if last_loss is None else f"{last_loss:.4g}"],
            ["traffic", shown_bytes(round(total))],
            ["would cost on AWS S3", _dollars(run, records, known)],
            ["plus, if nodes are outside AWS", f"${egress:,.2f}"],
        ],
        "rounds": [record.round for record in records],
        "times": times if len(known) == len(times) else None,
        "samples": None if None in samples else samples,
        "loss": _rounded([mean_loss([record]) for record in records]),
        "evaluations": _evaluations(history),
        "metrics": _metrics(records, {one.name for one in history.evaluations}),
        "rate": _by_period(records, samples_per_second(records), seconds),
        "cosine": _by_period(records, [one.cosine for one in records], [1] * len(records)),
        "quorum": _rounded([record.quorum_seconds for record in records]),
        "grace": _rounded([record.grace_seconds for record in records]),
        "sync": _rounded([record.estimates.sync for record in records]),
        "up": [round(up) for up, _ in traffic],
        "down": [down for _, down in traffic],
        "presence_note": f"The {len(names)} of {len(counts)} learners that were in the most rounds"
        if more
        else "A line for each learner",
        "learners": [_learner(name, records, len(run.fragments)) for name in names],
    }


def _headlines(history: History) -> list[list[str]]:
    return [
        [f"{one.name}, {one.source}", "NaN" if one.value is None else f"{one.value:.4g}"]
        for one in headlines(history.evaluations)[:2]
    ]


def _evaluations(history: History) -> list[tuple[str, list[dict[str, object]]]]:
    """For each metric, a line for the commit and for each learner: pairs of index and value."""
    rounds = [record.round for record in history.records]
    found: dict[str, dict[tuple[bool, str], list[tuple[int, float]]]] = {}
    for one in history.evaluations:
        if one.value is not None:
            index = min(bisect_left(rounds, one.round), len(rounds) - 1)
            line = found.setdefault(one.name, {}).setdefault(
                (one.model != "commit", one.source), []
            )
            line.append((index, one.value))

    def lines(name: str) -> list[dict[str, object]]:
        chosen = sorted(found[name].items())[: 1 + MOST_LEARNERS]
        return [{"name": source, "bold": not is_own, "points": x} for (is_own, source), x in chosen]

    return [(name, lines(name)) for name in sorted(found, key=headline_first)[:MOST_METRICS]]


def _metrics(
    records: Sequence[RoundRecord], drawn: Collection[str]
) -> list[tuple[str, list[float | None]]]:
    """Each metric but the loss and those ``drawn``, with its mean in each round."""
    means = [mean_metrics([record]) for record in records]
    counts = Counter(name for one in means for name in one if name not in drawn)
    names = sorted(name for name, _ in counts.most_common(MOST_METRICS))
    return [(name, _rounded([one.get(name) for one in means])) for name in names]


def _learner(name: str, records: Sequence[RoundRecord], fragments: int) -> dict[str, object]:
    presence: list[str] = []
    losses: list[float | None] = []
    for record in records:
        part = record.part_of(name)
        rejected = any(learner == name for learner, _ in record.rejected)
        presence.append("1" if part and part.scale else "x" if part or rejected else "0")
        losses.append(None if part is None else dict(part.metrics).get(LOSS))
    share = merged_share([(one, part) for one in records if (part := one.part_of(name))], fragments)
    return {"name": name, "presence": "".join(presence), "loss": _rounded(losses), "merged": share}


def _by_period(
    records: Sequence[RoundRecord], values: Sequence[float | None], weights: Sequence[float]
) -> list[float | None]:
    """For each round, the weighted mean of its period. Single rounds differ by their fragments."""
    means: list[float | None] = []
    for _, group in groupby(range(len(records)), lambda index: records[index].version):
        period = [(values[index], weights[index]) for index in group]
        known = [(x, weight) for x, weight in period if x is not None and weight > 0]
        total = sum(weight for _, weight in known)
        means += [sum(x * weight for x, weight in known) / total if known else None] * len(period)
    return _rounded(means)


def _dollars(run: Run, records: Sequence[RoundRecord], times: Sequence[float]) -> str:
    """The cost of the run's requests and storage on S3 Standard, for nodes in the same region."""
    if len(times) < 2 or times[-1] <= times[0]:
        return "-"
    nodes = max(round(sum(len(one.participants) for one in records) / len(records)), 1)
    plan = replace(plan_of(run, records), nodes=nodes)
    costs = monthly_dollars(plan, Prices())
    requests = sum(costs[name] for name in ("PUT", "LIST", "GET")) * plan.round_seconds
    months = (times[-1] - times[0]) / MONTH_SECONDS
    return f"${requests * len(records) / MONTH_SECONDS + costs['storage'] * months:,.2f}"


def _rounded(values: Sequence[float | None]) -> list[float | None]:
    return [float(f"{x:.5g}") if x is not None and abs(x) < 1e308 else None for x in values]
