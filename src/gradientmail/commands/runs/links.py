"""Predicts a run's period, by the functions that its nodes use."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from gradientmail.algorithm.auto import THIN
from gradientmail.commands.runs.bill import Workload
from gradientmail.events.base import shown_seconds
from gradientmail.timing import period

MEGABIT_BYTES = 125e3


@dataclass(frozen=True, slots=True)
class Alternative:
    """A way to run, its period in seconds and in steps, and what limits that, if anything."""

    name: str
    seconds: float
    sync_every: int
    limit: str


def limit_of(plan: Workload, up: float, down: float, *, merger: bool = False) -> period.Limit:
    """The period at the run's start. ``up`` and ``down`` are a node's Mbit/s."""
    node = period.Capacity(
        MEGABIT_BYTES * up, MEGABIT_BYTES * down, plan.shortest_poll, plan.step_seconds
    )
    return plan.costs.limit(node, plan.nodes, has_merger=merger)


def adapted(plan: Workload, up: float = math.inf, down: float = math.inf) -> Workload:
    """``plan`` with the longer period that its run would choose, if it is adaptive."""
    steps = round(limit_of(plan, up, down).seconds / plan.step_seconds)
    return replace(plan, sync_every=max(plan.sync_every, steps)) if plan.options.adaptive else plan


def choices(plan: Workload, up: float, down: float) -> list[Alternative]:
    """Three ways to run, from simplest to quickest. The first two are equal for a thin run."""
    thin = replace(plan, **THIN)
    found = {
        "defaults": limit_of(plan, up, down),
        "thin": limit_of(thin, up, down),
        "thin with merge": limit_of(thin, up, down, merger=True),
    }
    return [
        Alternative(name, limit.seconds, round(limit.seconds / plan.step_seconds), limit.cause)
        for name, limit in found.items()
    ]


def lines_of_advice(found: list[Alternative]) -> Iterator[str]:
    """The period, and what would shorten it."""
    usual, thin, merged = found
    limit = f", limited by {usual.limit}" if usual.limit else ""
    yield (
        "\n"
        f"With these options, the period on this link is {usual.sync_every:,} steps between syncs "
        f"({shown_seconds(usual.seconds)}){limit}."
    )
    if thin.sync_every < usual.sync_every:
        options = ", ".join(f"{name}={value!r}" for name, value in THIN.items())
        yield f"It is {thin.sync_every:,} steps with {options}."
    if merged.sync_every < thin.sync_every:
        yield f"Adding `gradientmail merge` near the store makes it {merged.sync_every:,} steps."
