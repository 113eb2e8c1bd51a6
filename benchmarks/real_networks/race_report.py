"""The results of ``race.py`` as a table, and as a plot of loss against time."""

import json
from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import fmean

from real_networks.report import (
    STYLES,
    Axes,
    Result,
    Runs,
    curve,
    frame,
    summary,
    text,
)

LABEL_WIDTH = 220


@dataclass(frozen=True)
class Race:
    """The runs of the methods, and those of one machine."""

    runs: Runs
    alone: dict[float, float]
    """One machine's mean final loss by the seconds of its run, the shortest first."""

    def seconds_alone(self, loss: float) -> float:
        """The length of one machine's run that ends at a loss, interpolated in its logarithm."""
        for (short, before), (long, after) in pairwise(self.alone.items()):
            if before >= loss >= after:
                return short * (long / short) ** ((before - loss) / (before - after))
        raise ValueError(f"No two runs of one machine enclose the loss {loss}: {self.alone}")

    def speedup(self, case: Result) -> float:
        """How many times as long one machine needs for the final loss of this run."""
        return self.seconds_alone(case.losses[-1]) / case.seconds[-1]


def read(path: Path, repeats: int) -> Race:
    """The newest ``repeats`` results of each method, and of each of one machine's lengths."""
    lines = path.read_text("utf-8").splitlines() if path.exists() else []
    runs = defaultdict[str, list[Result]](list)
    losses = defaultdict[float, list[float]](list)
    for line in lines:
        case = Result(**json.loads(line))
        if case.method == "alone":
            losses[case.seconds[-1]].append(case.losses[-1])
        else:
            runs[case.method].append(case)
    if not losses:
        raise ValueError(f"{path} has no results of one machine.")
    return Race(
        {method: cases[-repeats:] for method, cases in runs.items()},
        {seconds: fmean(losses[seconds][-repeats:]) for seconds in sorted(losses)},
    )


def table(race: Race) -> str:
    """A row for each method, in Markdown. Each figure is a median, with its range in brackets."""
    head = "final loss | time | one machine's time to that loss | speedup"
    lines = [f"| method | {head} |", "|---" * 5 + "|"]
    for method, cases in race.runs.items():
        cells = (
            STYLES[method].label,
            summary([case.losses[-1] for case in cases], "{:.3f}"),
            summary([case.seconds[-1] for case in cases], "{:.0f} s"),
            summary([race.seconds_alone(case.losses[-1]) for case in cases], "{:.0f} s"),
            summary([race.speedup(case) for case in cases], "{:.2f}"),
        )
        lines.append(f"| {' | '.join(cells)} |")
    alone = ", ".join(f"{loss:.3f} after {seconds:.0f} s" for seconds, loss in race.alone.items())
    return "\n".join([*lines, "", f"One machine ends at {alone}."])


def plot(race: Race) -> str:
    """An SVG of each method's run with the median speedup, beside one machine's final losses."""
    cases = [sorted(runs, key=race.speedup)[(len(runs) - 1) // 2] for runs in race.runs.values()]
    ends = [*race.alone.values(), *(case.losses[-1] for case in cases)]
    axes = Axes(max(race.alone), low=min(ends) - 0.08, high=max(ends) + 0.05, right=770)
    parts = frame(cases[0].setup if cases else "", axes, "seconds, with joining and closing")
    parts += _one_machine(race, axes)
    for case in cases:
        style = STYLES[case.method]
        loss = case.losses[-1]
        start = axes.across(case.seconds[-1])
        end = axes.across(race.seconds_alone(loss))
        down = axes.down(loss)
        label = f"{style.label}: {race.speedup(case):.1f}× as fast"
        place = (start + 10, down + 18) if end - start > LABEL_WIDTH else (end + 16, down - 3)
        parts += [
            curve(style, zip(case.seconds, case.losses, strict=True), axes),
            f'<path d="M{start} {down}H{end}" stroke="{style.color}" stroke-dasharray="2 3"/>',
            f'<circle cx="{start}" cy="{down}" r="5" fill="{style.color}"/>',
            text(*place, label, f'font-weight="bold" fill="{style.color}"'),
        ]
    return "\n".join([*parts, "</svg>\n"])


def _one_machine(race: Race, axes: Axes) -> list[str]:
    """A dot for each complete run, and the interpolation between them."""
    style = STYLES["alone"]
    low, high = min(race.alone.values()), max(race.alone.values())
    losses = sorted({*race.alone.values(), *(low + (high - low) * n / 40 for n in range(1, 40))})
    parts = [curve(style, ((race.seconds_alone(loss), loss) for loss in losses), axes)]
    for seconds, loss in race.alone.items():
        place = f'cx="{axes.across(seconds)}" cy="{axes.down(loss)}"'
        parts.append(f'<circle {place} r="4" fill="{style.color}"/>')
    seconds, loss = next(iter(race.alone.items()))
    label = "one machine: final losses of complete runs"
    look = f'font-weight="bold" fill="{style.color}"'
    return [*parts, text(axes.across(seconds) + 12, axes.down(loss), label, look)]
