"""Predicts a run's sync interval, with the same functions that its nodes use."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from gradientmail.algorithm.auto import THIN
from gradientmail.commands.runs.bill import PlannedRun
from gradientmail.events.base import shown_seconds
from gradientmail.features.timing import period

MEGABIT_BYTES = 125e3


@dataclass(frozen=True, slots=True)
class Alternative:
    """One way to set up a run, with its predicted sync interval and what limits that."""

    name: str
    seconds: float
    sync_every: int
    limit: str


def limit_of(workload: PlannedRun, up: float, down: float, *, merger: bool = False) -> period.Limit:
    """The sync interval at the run's start. ``up`` and ``down`` are a node's Mbit/s."""
    node = period.Capacity(
        MEGABIT_BYTES * up, MEGABIT_BYTES * down, workload.shortest_poll, workload.step_seconds
    )
    return workload.costs.limit(node, workload.nodes, has_merger=merger, over_ssh=workload.over_ssh)


def adapted(workload: PlannedRun, up: float = math.inf, down: float = math.inf) -> PlannedRun:
    """``workload`` with the longer sync interval that its run would choose, if it is adaptive."""
    steps = round(limit_of(workload, up, down).seconds / workload.step_seconds)
    return (
        replace(workload, sync_every=max(workload.sync_every, steps))
        if workload.options.adaptive
        else workload
    )


def choices(workload: PlannedRun, up: float, down: float) -> list[Alternative]:
    """Three ways to run, and a fourth over ssh. Incremental commits make the first two equal."""
    thin = replace(workload, **THIN)
    in_bucket = replace(thin, over_ssh=False)
    found = {
        "defaults": limit_of(workload, up, down),
        "thin": limit_of(thin, up, down),
        "thin with merge": limit_of(in_bucket, up, down, merger=True),
    }
    if workload.over_ssh:
        found["thin with a bucket"] = limit_of(in_bucket, up, down)
    return [
        Alternative(name, limit.seconds, round(limit.seconds / workload.step_seconds), limit.cause)
        for name, limit in found.items()
    ]


def lines_of_advice(found: list[Alternative]) -> Iterator[str]:
    """The sync interval, and what would shorten it."""
    usual, thin, merged, *in_bucket = found
    is_hosts_link = in_bucket and usual.limit in ("uplink", "downlink")
    cause = "the ssh host's link" if is_hosts_link else usual.limit
    limit = f", limited by {cause}" if cause else ""
    yield (
        "\n"
        f"With these options, the sync interval on this link is {usual.sync_every:,} steps "
        f"({shown_seconds(usual.seconds)}){limit}."
    )
    if thin.sync_every < usual.sync_every:
        options = ", ".join(f"{name}={value!r}" for name, value in THIN.items())
        yield f"It is {thin.sync_every:,} steps with {options}."
    for bucket in in_bucket:
        if bucket.sync_every < thin.sync_every:
            yield f"Moving from ssh to a bucket makes it {bucket.sync_every:,} steps."
    if merged.sync_every < thin.sync_every:
        store = "a bucket" if in_bucket else "the store"
        yield f"Adding `gradientmail merge` near {store} makes it {merged.sync_every:,} steps."
