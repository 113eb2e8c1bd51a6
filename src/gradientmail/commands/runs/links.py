"""Predicts a run's period, by the functions that its nodes use."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from gradientmail.algorithm.auto import THIN
from gradientmail.commands.runs.bill import Plan
from gradientmail.events.base import shown_seconds
from gradientmail.timing import period


@dataclass(frozen=True, slots=True)
class Choice:
    """A way to run, its period in seconds and in steps, and what limits that, if anything."""

    name: str
    seconds: float
    sync_every: int
    limit: str


def limit_of(plan: Plan, up: float, down: float, *, merger: bool = False) -> period.Limit:
    """The period at the run's start. ``up`` and ``down`` are a node's Mbit/s."""
    node = period.Capacity(125e3 * up, 125e3 * down, plan.poll, plan.step_seconds)
    return plan.costs.limit(node, plan.nodes, has_merger=merger)


def adapted(plan: Plan, up: float = math.inf, down: float = math.inf) -> Plan:
    """``plan`` with the longer period that its run would choose, if it is adaptive."""
    steps = round(limit_of(plan, up, down).seconds / plan.step_seconds)
    return replace(plan, sync_every=max(plan.sync_every, steps)) if plan.options.adaptive else plan


def choices(plan: Plan, up: float, down: float) -> list[Choice]:
    """From the simplest way to the quickest. The first two are equal for a thin run."""
    thin = replace(plan, **THIN)
    found = {
        "defaults": limit_of(plan, up, down),
        "thin": limit_of(thin, up, down),
        "thin with merge": limit_of(thin, up, down, merger=True),
    }
    return [
        Choice(name, one.seconds, round(one.seconds / plan.step_seconds), one.cause)
        for name, one in found.items()
    ]


def lines_of_advice(found: list[Choice]) -> Iterator[str]:
    """The period, and what would shorten it."""
    usual, thin, merged = found
    limit = f", limited by {usual.limit}" if usual.limit else ""
    yield (
        f"\nWith these options, the period on this link is {usual.sync_every:,} steps "
        f"({shown_seconds(usual.seconds)}){limit}."
    )
    if thin.sync_every < usual.sync_every:
        options = ", ".join(f"{name}={value!r}" for name, value in THIN.items())
        yield f"It is {thin.sync_every:,} steps with {options}."
    if merged.sync_every < thin.sync_every:
        yield f"Adding `gradientmail merge` beside the store makes it {merged.sync_every:,} steps."
