"""Compares runs as the trials of a sweep: by their best metric, and by their settings."""

import zlib
from collections.abc import Mapping
from dataclasses import dataclass

from gradientmail.commands.runs.records import shown_value
from gradientmail.core.exchange.fields import canonical
from gradientmail.features.admission.jobs import OTHER, Job, Settings

MOST_SHOWN = 6
"""A table shows this many of a run's differing settings."""
DERIVED = ("optimizer.", "scheduler.", "schedule.", OTHER)
"""A trainer makes these settings from its own, or they matter less."""


@dataclass(frozen=True, slots=True)
class Score:
    """The value of the metric that selects a run's best model."""

    name: str
    value: float
    mode: str
    """``min`` or ``max``."""

    def __str__(self) -> str:
        return f"{self.name} {shown_value(self.value)}"


def rank(score: Score | None) -> tuple[bool, str, float]:
    """Sort runs by their metric's name, then the best first. Those without one come last."""
    if score is None:
        return True, "", 0.0
    return False, score.name, -score.value if score.mode == "max" else score.value


def settings_of(job: Job) -> Settings:
    """All that may tell one job from another. Its data is shown as a short hash."""
    batching = dict(zip(("batch_size", "accumulation"), job.batching, strict=False))
    length = {"epochs": job.epochs} if job.epochs else {"steps": job.steps}
    numbers = {name: f"{value:.10g}" for name, value in (length | batching).items() if value}
    data = {"data": f"{zlib.crc32(canonical(job.data)):08x}"} if job.data else {}
    return job.config | job.settings | numbers | data


def differing(runs: Mapping[str, Settings]) -> dict[str, Settings]:
    """Return, for each run, those of its settings for which another run has another value."""
    names = dict.fromkeys(name for settings in runs.values() for name in settings)
    columns = {name: [settings.get(name) for settings in runs.values()] for name in names}
    varied = {name: each for name, each in columns.items() if len(set(each) - {None}) > 1}
    shown: dict[str, list[str | None]] = {}
    for name in sorted(varied, key=_by_importance):
        if not (name.startswith(DERIVED) and varied[name] in shown.values()):
            shown[name] = varied[name]
    return {
        url: {name: settings[name] for name in shown if name in settings}
        for url, settings in runs.items()
    }


def _by_importance(name: str) -> tuple[bool, bool, str]:
    return not name.startswith("config."), name.startswith(DERIVED), name


def in_words(settings: Settings) -> str:
    """The first few settings, as ``NAME=VALUE``."""
    pairs = [f"{name}={value}" for name, value in settings.items()]
    return " ".join(pairs[:MOST_SHOWN] + ["..."] * (len(pairs) > MOST_SHOWN))
