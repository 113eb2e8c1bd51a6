"""Formats what ``gradientmail doctor`` predicts of a run's traffic, memory and cost."""

from collections.abc import Iterator
from dataclasses import asdict

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.commands.runs import bill, links
from gradientmail.commands.runs.bill import PlannedRun, Prices
from gradientmail.commands.runs.conditions import few_intervals
from gradientmail.events import MemoryPlanned, MemoryShort
from gradientmail.events.base import counted, shown_bytes
from gradientmail.features.timing.costs import EGRESS

GPU_BYTES = 2**29
"""A node takes at most about this much of a GPU's memory, whatever the model's size."""


def job_intervals(workload: PlannedRun, steps: int) -> float:
    """The sync intervals of a job in which one machine would make this many ``steps``."""
    return steps / workload.nodes / workload.sync_every


def lines_of_job(workload: PlannedRun, steps: int) -> Iterator[str]:
    """What to expect of a job in which one machine would make this many ``steps``."""
    intervals = job_intervals(workload, steps)
    yield (
        f"\nWith {counted(workload.nodes, 'node')}, a job of {steps:,} steps lasts about "
        f"{counted(max(round(intervals), 1), 'sync interval')} of {workload.sync_every:,} steps."
    )
    yield from (f"{text}." for text in few_intervals(intervals, workload.nodes))


def as_fields(
    workload: PlannedRun, costs: dict[str, float], memory: MemoryPlanned
) -> dict[str, object]:
    """The estimates as keys of ``doctor --json``. ``costs`` are a month's dollars by item."""
    internal = ("schema", "options", "quick_poll", "over_ssh")
    described = {name: value for name, value in asdict(workload).items() if name not in internal}
    per_round = asdict(bill.requests_of(workload))
    stored_bytes = per_round.pop("stored_bytes")
    follower, aggregator = bill.link_megabits(workload)
    return {
        "plan": described,
        "stored_bytes": round(stored_bytes),
        "round": {"seconds": workload.round_seconds, **per_round},
        "link_megabits": {"follower": follower, "closer": aggregator},
        "monthly_dollars": costs,
        "memory": asdict(memory),
        "gpu_bytes": GPU_BYTES,
    }


def as_lines(
    workload: PlannedRun, costs: dict[str, float] | None, memory: MemoryPlanned
) -> Iterator[str]:
    """The estimates as text. ``costs`` are a month's dollars by item, if the store has prices."""
    requests = bill.requests_of(workload)
    yield (
        "\n"
        f"{counted(workload.nodes, 'node')}, {workload.parameters:,} parameters, a round every "
        f"{round(workload.round_seconds, 2):g} s. Each round makes {requests.puts:.0f} PUT, "
        f"{requests.lists:.1f} LIST and {requests.gets:.0f} GET requests, and downloads "
        f"{shown_bytes(round(requests.received_bytes))}. The mailbox holds "
        f"{shown_bytes(round(requests.stored_bytes))}."
    )
    follower, aggregator = (max(round(rate), 1) for rate in bill.link_megabits(workload))
    yield (
        f"Bandwidth needed: {follower:,} Mbit/s per node, and {aggregator:,} Mbit/s for the "
        "aggregator.\n"
        "With less (--uplink, --downlink), the nodes sync less often."
    )
    if costs is not None:
        yield from _lines_of_bill(workload, costs)
    if workload == links.adapted(PlannedRun().with_options(DiLoCo.auto())):
        yield "This run is an example. Describe yours with --params, --nodes and --step-seconds."
    where = "warning: on this machine" if isinstance(memory, MemoryShort) else "On this machine"
    fragments = counted(workload.fragments, "fragment")
    yield f"\n{where}, with {fragments} of {workload.dtype}: {memory}."
    yield (
        f"On a GPU it also uses up to {shown_bytes(GPU_BYTES)} of that GPU's memory, "
        "if training leaves it free."
    )


def _lines_of_bill(workload: PlannedRun, costs: dict[str, float]) -> Iterator[str]:
    parts = ", ".join(f"{name} {dollars:.2f}" for name, dollars in costs.items())
    yield f"Estimate for a month of training: ${sum(costs.values()):,.2f} ({parts}),"
    yield "if the store charges per request and per gigabyte. To change the prices, see --help."
    month = bill.over_a_month(workload)
    if month != workload:
        yield (
            f"In a bucket the sync interval grows from {workload.sync_every} steps to save egress. "
            f"The estimate uses the month's mean, {month.sync_every}."
        )
    aws = bill.monthly_dollars(month, Prices(egress=EGRESS["AWS"], uploads=EGRESS["AWS"]))
    if not costs["egress"]:
        yield f"A store at AWS would add ${aws['egress']:,.0f} for downloads by nodes outside it."
    if not costs["uploads"]:
        yield f"Nodes at AWS would add ${aws['uploads']:,.0f} for uploads to a store outside it."
