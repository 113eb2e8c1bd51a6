"""Puts the estimates of ``doctor`` into words, and into JSON."""

from collections.abc import Iterator
from dataclasses import asdict

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.commands.runs import bill, links
from gradientmail.commands.runs.bill import Prices, Workload
from gradientmail.costs import EGRESS
from gradientmail.events import MemoryPlanned, MemoryShort
from gradientmail.events.base import counted, shown_bytes


def as_fields(plan: Workload, costs: dict[str, float], memory: MemoryPlanned) -> dict[str, object]:
    """The estimates as keys of ``doctor --json``. ``costs`` are a month's dollars by item."""
    internal = ("schema", "options", "quick_poll", "over_ssh")
    described = {name: value for name, value in asdict(plan).items() if name not in internal}
    per_round = asdict(bill.requests_of(plan))
    stored_bytes = per_round.pop("stored_bytes")
    follower, closer = bill.link_megabits(plan)
    return {
        "plan": described,
        "stored_bytes": round(stored_bytes),
        "round": {"seconds": plan.round_seconds, **per_round},
        "link_megabits": {"follower": follower, "closer": closer},
        "monthly_dollars": costs,
        "memory": asdict(memory),
    }


def as_lines(plan: Workload, costs: dict[str, float], memory: MemoryPlanned) -> Iterator[str]:
    """The estimates as text. ``costs`` are a month's dollars by item."""
    requests = bill.requests_of(plan)
    yield (
        "\n"
        f"{counted(plan.nodes, 'node')}, {plan.parameters:,} parameters, a round every "
        f"{round(plan.round_seconds, 2):g} s. Each round makes {requests.puts:.0f} PUT, "
        f"{requests.lists:.1f} LIST and {requests.gets:.0f} GET requests, and downloads "
        f"{shown_bytes(round(requests.received_bytes))}. The mailbox holds "
        f"{shown_bytes(round(requests.stored_bytes))}."
    )
    follower, closer = (max(round(rate), 1) for rate in bill.link_megabits(plan))
    yield (
        f"Bandwidth needed: {follower:,} Mbit/s per node, and {closer:,} Mbit/s for the "
        "aggregator.\n"
        "With less (--uplink, --downlink), the nodes sync less often."
    )
    parts = ", ".join(f"{name} {dollars:.2f}" for name, dollars in costs.items())
    yield f"Estimate for a month of training: ${sum(costs.values()):,.2f} ({parts}),"
    yield "if the store charges per request and per gigabyte. To change the prices, see --help."
    month = bill.over_a_month(plan)
    if month != plan:
        yield (
            f"In a bucket the sync interval grows from {plan.sync_every} steps to save egress. "
            f"The estimate uses the month's mean, {month.sync_every}."
        )
    aws = bill.monthly_dollars(month, Prices(egress=EGRESS["AWS"], uploads=EGRESS["AWS"]))
    if not costs["egress"]:
        yield f"A store at AWS would add ${aws['egress']:,.0f} for downloads by nodes outside it."
    if not costs["uploads"]:
        yield f"Nodes at AWS would add ${aws['uploads']:,.0f} for uploads to a store outside it."
    if plan == links.adapted(Workload().with_options(DiLoCo.auto())):
        yield "This run is an example. Describe yours with --params, --nodes and --step-seconds."
    where = "warning: on this machine" if isinstance(memory, MemoryShort) else "On this machine"
    yield f"\n{where}, with {counted(plan.fragments, 'fragment')} of {plan.dtype}: {memory}."
