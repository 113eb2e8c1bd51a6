"""The results of ``link.py`` as a table, and as a plot of loss against time."""

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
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

    def seconds_to(self, target: float) -> float | None:
        """When the loss first reached the target, interpolated between marks; None if never."""
        if self.losses[0] <= target:
            return self.seconds[0]
        for (start, before), (end, after) in pairwise(zip(self.seconds, self.losses, strict=True)):
            if after <= target:
                return start + (end - start) * (before - target) / (before - after)
        return None


def read(path: Path) -> list[Result]:
    """The newest result of each method, among those with the setup and length of the last."""
    lines = path.read_text("utf-8").splitlines() if path.exists() else []
    results = [Result(**json.loads(line)) for line in lines]
    if not results:
        raise ValueError(f"{path} has no results.")
    wanted = results[-1].setup, results[-1].length
    newest = {case.method: case for case in results if (case.setup, case.length) == wanted}
    return [newest[method] for method in STYLES if method in newest]


def table(results: Sequence[Result]) -> str:
    """A row for each method, in Markdown."""
    head = "method | loss at the end | time to one machine's loss | time to join | steps/s | Mbit/s"
    lines = [f"| {head} |", "|---" * 6 + "|"]
    target = _loss_alone(results)
    for case in results:
        reached = ""
        if target is not None:
            seconds = case.seconds_to(target)
            reached = "not reached" if seconds is None else f"{seconds:.0f} s"
        lines.append(
            f"| {STYLES[case.method].label} | {case.losses[-1]:.3f} | {reached} "
            f"| {case.join_seconds:.1f} s | {case.steps_per_second:.1f} | {case.used_mbit:.1f} |"
        )
    return "\n".join(lines)


@dataclass(frozen=True)
class Axes:
    """The seconds and losses that the plotted area spans."""

    end: float
    low: float
    high: float

    def across(self, seconds: float) -> float:
        """The horizontal position of a time."""
        return round(LEFT + (RIGHT - LEFT) * seconds / self.end, 1)

    def down(self, loss: float) -> float:
        """The vertical position of a loss."""
        return round(BOTTOM - (BOTTOM - TOP) * (loss - self.low) / (self.high - self.low), 1)


def plot(results: Sequence[Result]) -> str:
    """An SVG of all curves. It has its own white ground, so that it suits a dark page too."""
    # The steep beginning may leave the picture, so that the ends can be told apart.
    shown = [loss for case in results for loss in case.losses[len(case.losses) // 5 :]]
    end = max(case.seconds[-1] for case in results)
    axes = Axes(end, low=min(shown) - 0.08, high=max(shown) + 0.05)
    parts = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" '
            f'viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" font-size="14" fill="#222">'
        ),
        '<rect width="100%" height="100%" rx="8" fill="white"/>',
        f'<clipPath id="area"><path d="M0 {TOP}H{WIDTH}V{BOTTOM}H0Z"/></clipPath>',
        _text(LEFT, 32, results[0].setup, 'font-size="17" font-weight="bold"'),
        _text(LEFT, 55, "Held-out loss in bits per byte, lower is better"),
        *_grid(axes),
    ]
    target = _loss_alone(results)
    if target is not None:
        line = f"M{LEFT} {axes.down(target)}H{RIGHT}"
        parts.append(f'<path d="{line}" stroke="#57606a" stroke-dasharray="2 3"/>')
        style = 'font-size="12" fill="#57606a"'
        parts.append(_text(LEFT + 6, axes.down(target) - 6, "one machine's final loss", style))
    label_at = math.inf
    for case in sorted(results, key=lambda case: case.losses[-1]):
        label_at = min(axes.down(case.losses[-1]), label_at - LABEL_HEIGHT)
        parts += _curve(case, axes, label_at)
    return "\n".join([*parts, "</svg>\n"])


def _loss_alone(results: Sequence[Result]) -> float | None:
    return next((case.losses[-1] for case in results if case.method == "alone"), None)


def _grid(axes: Axes) -> list[str]:
    centered = 'text-anchor="middle"'
    parts = [_text((LEFT + RIGHT) / 2, BOTTOM + 42, "seconds of training", centered)]
    for loss in _ticks(axes.low, axes.high):
        parts.append(f'<path d="M{LEFT} {axes.down(loss)}H{RIGHT}" stroke="#e8e8e8"/>')
        parts.append(_text(LEFT - 8, axes.down(loss) + 5, f"{loss:.1f}", 'text-anchor="end"'))
    parts.append(f'<path d="M{LEFT} {BOTTOM}H{RIGHT}" stroke="#888"/>')
    for seconds in _ticks(0, axes.end):
        parts.append(f'<path d="M{axes.across(seconds)} {BOTTOM}v5" stroke="#888"/>')
        parts.append(_text(axes.across(seconds), BOTTOM + 21, f"{seconds:g}", centered))
    return parts


def _curve(case: Result, axes: Axes, label_at: float) -> list[str]:
    style = STYLES[case.method]
    marks = zip(case.seconds, case.losses, strict=True)
    points = [f"{axes.across(seconds)},{axes.down(loss)}" for seconds, loss in marks]
    label = f"{case.losses[-1]:.2f} {style.label}"
    return [
        (
            f'<polyline points="{" ".join(points)}" fill="none" stroke="{style.color}" '
            f'stroke-width="{style.width}" stroke-dasharray="{style.dashes}" '
            'stroke-linejoin="round" clip-path="url(#area)"/>'
        ),
        f'<path d="M{points[-1]}L{RIGHT + 18},{label_at:g}" stroke="{style.color}" opacity=".4"/>',
        _text(RIGHT + 22, label_at + 5, label, f'font-weight="bold" fill="{style.color}"'),
    ]


def _ticks(low: float, high: float) -> list[float]:
    """Round numbers between the two: eight at most, and a tenth apart at least."""
    steps = (digit * 10.0**power for power in range(-1, 9) for digit in (1, 2, 5))
    step = next(step for step in steps if (high - low) / step < 8)
    return [n * step for n in range(math.ceil(low / step), math.floor(high / step) + 1)]


def _text(across: float, down: float, text: str, style: str = "") -> str:
    return f'<text x="{across:.0f}" y="{down:.0f}" {style}>{text}</text>'
