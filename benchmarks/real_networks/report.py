"""The results of ``link.py`` as a table, and as a plot of loss against time."""

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

# The size of the picture, and the edges of the plotted area.
WIDTH = 800
HEIGHT = 420
LEFT = 56
RIGHT = 590
TOP = 74
BOTTOM = 364
LABEL_HEIGHT = 19


class Style(NamedTuple):
    """The name of a method, and the look of its curve."""

    label: str
    color: str
    width: float = 2
    dashes: str = "none"


STYLES = {
    "alone": Style("one machine", "#57606a", dashes="7 4"),
    "gradientmail": Style("GradientMail", "#0b62c4", width=3.5),
    "torchft": Style("torchft, DiLoCo", "#00805e"),
    "hivemind": Style("hivemind", "#b0478c"),
    "ddp": Style("DDP, PowerSGD", "#c25400"),
    "plain-ddp": Style("DDP", "#8a6d00"),
}


@dataclass(frozen=True)
class Result:
    """One case. ``seconds``, ``steps`` and ``losses`` are those of the first node at each mark."""

    method: str
    setup: str
    """The nodes, links and model in words."""
    length: str
    parameters: int
    steps_per_second: float
    used_mbit: float
    """Mbit/s on a link, the mean over nodes and directions."""
    join_seconds: float
    forward_ms: float
    """The CPU time of a forward pass. It shows whether the machine's speed has drifted."""
    distance: float
    """How far two nodes' last models are apart, over the norm of one. Exchanges keep it small."""
    seconds: list[float]
    steps: list[int]
    losses: list[float]
    busy_cores: float | None = None
    """The CPU time of all nodes, without the store's, over the wall time."""

    def seconds_to(self, target: float) -> float:
        """When the loss first reached the target, interpolated between marks; inf if never."""
        if self.losses[0] <= target:
            return self.seconds[0]
        for (start, before), (end, after) in pairwise(zip(self.seconds, self.losses, strict=True)):
            if after <= target:
                return start + (end - start) * (before - target) / (before - after)
        return math.inf


type Runs = Mapping[str, Sequence[Result]]
"""The repeated runs of each method."""


def read(path: Path, repeats: int) -> Runs:
    """The newest ``repeats`` results of each method that have the setup and length of the last."""
    lines = path.read_text("utf-8").splitlines() if path.exists() else []
    results = [Result(**json.loads(line)) for line in lines]
    if not results:
        raise ValueError(f"{path} has no results.")
    wanted = results[-1].setup, results[-1].length
    comparable = [case for case in results if (case.setup, case.length) == wanted]
    runs = {method: [case for case in comparable if case.method == method] for method in STYLES}
    return {method: cases[-repeats:] for method, cases in runs.items() if cases}


def table(runs: Runs) -> str:
    """A row for each method, in Markdown. Each figure is a median, with its range in brackets."""
    head = "loss at the end | time to one machine's loss | time to join | steps/s | Mbit/s"
    lines = [f"| method | runs | {head} |", "|---" * 7 + "|"]
    target = _loss_alone(runs)
    for method, cases in runs.items():
        reached = ""
        if target is not None:
            reached = summary([case.seconds_to(target) for case in cases], "{:.0f} s")
        cells = (
            STYLES[method].label,
            str(len(cases)),
            summary([case.losses[-1] for case in cases], "{:.3f}"),
            reached,
            summary([case.join_seconds for case in cases], "{:.1f} s"),
            summary([case.steps_per_second for case in cases], "{:.1f}"),
            summary([case.used_mbit for case in cases], "{:.1f}"),
        )
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def summary(values: Sequence[float], template: str) -> str:
    """The median, and the range unless both of its ends read the same."""
    low, middle, high = (
        template.format(value) if math.isfinite(value) else "not reached"
        for value in (min(values), median(values), max(values))
    )
    return middle if low == high else f"{middle} ({low} to {high})"


def _median_run(cases: Sequence[Result]) -> Result:
    """The run with the median final loss. Of an even number, it is the worse of the middle two."""
    return sorted(cases, key=lambda case: case.losses[-1])[len(cases) // 2]


@dataclass(frozen=True)
class Axes:
    """The seconds and losses that the plotted area spans."""

    end: float
    low: float
    high: float
    right: float = RIGHT
    """The position of the area's right edge."""

    def across(self, seconds: float) -> float:
        """The horizontal position of a time."""
        return round(LEFT + (self.right - LEFT) * seconds / self.end, 1)

    def down(self, loss: float) -> float:
        """The vertical position of a loss."""
        return round(BOTTOM - (BOTTOM - TOP) * (loss - self.low) / (self.high - self.low), 1)


def plot(runs: Runs) -> str:
    """An SVG of each method's median run."""
    results = [_median_run(cases) for cases in runs.values()]
    # The steep beginning may leave the picture, so that the ends can be told apart.
    shown = [loss for case in results for loss in case.losses[len(case.losses) // 5 :]]
    end = max(case.seconds[-1] for case in results)
    axes = Axes(end, low=min(shown) - 0.08, high=max(shown) + 0.05)
    parts = frame(results[0].setup, axes, "seconds of training")
    target = _loss_alone(runs)
    if target is not None:
        line = f"M{LEFT} {axes.down(target)}H{RIGHT}"
        parts.append(f'<path d="{line}" stroke="#57606a" stroke-dasharray="2 3"/>')
        style = 'font-size="12" fill="#57606a"'
        parts.append(text(LEFT + 6, axes.down(target) - 6, "one machine's final loss", style))
    label_at = math.inf
    for case in sorted(results, key=lambda case: case.losses[-1]):
        label_at = min(axes.down(case.losses[-1]), label_at - LABEL_HEIGHT)
        parts += _labelled_curve(case, axes, label_at)
    return "\n".join([*parts, "</svg>\n"])


def frame(title: str, axes: Axes, time_label: str) -> list[str]:
    """The beginning of an SVG. Its own white ground makes it suit a dark page too."""
    return [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" '
            f'viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" font-size="14" fill="#222">'
        ),
        '<rect width="100%" height="100%" rx="8" fill="white"/>',
        f'<clipPath id="area"><path d="M0 {TOP}H{WIDTH}V{BOTTOM}H0Z"/></clipPath>',
        text(LEFT, 32, title, 'font-size="17" font-weight="bold"'),
        text(LEFT, 55, "Held-out loss in bits per byte, lower is better"),
        *_grid(axes, time_label),
    ]


def curve(style: Style, marks: Iterable[tuple[float, float]], axes: Axes) -> str:
    """A line through pairs of a time and a loss."""
    points = " ".join(f"{axes.across(seconds)},{axes.down(loss)}" for seconds, loss in marks)
    return (
        f'<polyline points="{points}" fill="none" stroke="{style.color}" '
        f'stroke-width="{style.width}" stroke-dasharray="{style.dashes}" '
        'stroke-linejoin="round" clip-path="url(#area)"/>'
    )


def _loss_alone(runs: Runs) -> float | None:
    return _median_run(runs["alone"]).losses[-1] if "alone" in runs else None


def _grid(axes: Axes, time_label: str) -> list[str]:
    centered = 'text-anchor="middle"'
    parts = [text((LEFT + axes.right) / 2, BOTTOM + 42, time_label, centered)]
    for loss in _ticks(axes.low, axes.high):
        parts.append(f'<path d="M{LEFT} {axes.down(loss)}H{axes.right}" stroke="#e8e8e8"/>')
        parts.append(text(LEFT - 8, axes.down(loss) + 5, f"{loss:.1f}", 'text-anchor="end"'))
    parts.append(f'<path d="M{LEFT} {BOTTOM}H{axes.right}" stroke="#888"/>')
    for seconds in _ticks(0, axes.end):
        parts.append(f'<path d="M{axes.across(seconds)} {BOTTOM}v5" stroke="#888"/>')
        parts.append(text(axes.across(seconds), BOTTOM + 21, f"{seconds:g}", centered))
    return parts


def _labelled_curve(case: Result, axes: Axes, label_at: float) -> list[str]:
    style = STYLES[case.method]
    end = f"{axes.across(case.seconds[-1])},{axes.down(case.losses[-1])}"
    label = f"{case.losses[-1]:.2f} {style.label}"
    return [
        curve(style, zip(case.seconds, case.losses, strict=True), axes),
        f'<path d="M{end}L{RIGHT + 18},{label_at:g}" stroke="{style.color}" opacity=".4"/>',
        text(RIGHT + 22, label_at + 5, label, f'font-weight="bold" fill="{style.color}"'),
    ]


def _ticks(low: float, high: float) -> list[float]:
    """Round numbers between the two: eight at most, and a tenth apart at least."""
    steps = (digit * 10.0**power for power in range(-1, 9) for digit in (1, 2, 5))
    step = next(step for step in steps if (high - low) / step < 8)
    return [n * step for n in range(math.ceil(low / step), math.floor(high / step) + 1)]


def text(across: float, down: float, words: str, style: str = "") -> str:
    """Words at a position."""
    return f'<text x="{across:.0f}" y="{down:.0f}" {style}>{words}</text>'
