"""``gradientmail doctor URL``: checks a store, measures its speed, and estimates a run's needs."""

import argparse
import asyncio
import json
import math
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from gradientmail.algorithm.diloco import PAYLOAD_DTYPES, DiLoCo
from gradientmail.commands.base import (
    FAULTY,
    FINE,
    URL_HELP,
    Subcommands,
    amount,
    cancelled_by_signals,
    customer_key,
    find_run,
    local_path,
    open_exchange,
    table,
    warn,
)
from gradientmail.commands.models.like import weight_files
from gradientmail.commands.models.safetensors_file import tensors_in
from gradientmail.commands.runs import bill, links
from gradientmail.commands.runs.bill import Plan, Prices
from gradientmail.commands.runs.records import RECENT, newest_round, read_records
from gradientmail.commands.stores.examining import (
    INTERRUPTED_SECONDS,
    Examination,
    Extent,
    Finding,
    examine,
    no_answer,
)
from gradientmail.costs import EGRESS, THREADS
from gradientmail.errors import GradientMailError
from gradientmail.events import MemoryPlanned, MemoryShort
from gradientmail.events.base import counted, shown_bytes
from gradientmail.mailbox.base import RESERVED, Mailbox
from gradientmail.mailbox.cloud import soft_delete
from gradientmail.mailbox.urls import CLOUD_OPTIONS, cloud_address, open_with_key, path_of
from gradientmail.schema import PARAMETER_DTYPES, Schema, TensorSpec
from gradientmail.session.arguments import scratch_of
from gradientmail.syncer.scratch.budget import Budget, default_folder, estimate
from gradientmail.syncer.scratch.machine import IN_MEMORY, available_memory, file_system
from gradientmail.syncer.scratch.mapped_files import MappedFiles

type Scratch = Path | Literal["auto"] | None
type Link = tuple[float, float] | None

OPEN_SECONDS = 10.0
"""Opening a store may take this many seconds, or the time limit of the checks if that is longer."""
PRICES = {
    "writes": "per million PUT and LIST requests",
    "reads": "per million GET requests",
    "storage": "per GB stored for a month",
    "egress": "per GB that leaves the store",
    "uploads": "per GB that a node sends, which its own cloud may bill",
}
FIELDS = {"params": "parameters", "precision": "delta_dtype", "commit_precision": "commit_dtype"}
"""The fields of ``Plan`` whose flags have another name."""


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "doctor",
        help="check a store before a run is put into it",
        description="Check that a run can live in a store, measure it, and estimate the bill and a "
        "node's host memory. If the store holds a run, that run replaces the defaults of the "
        "estimates. Exit status: 0 when it can be used, 1 when not, 2 for a wrong command line.",
    )
    add = parser.add_argument
    url = f"{URL_HELP}; omit it to get only the estimates"
    add("url", nargs="?", help=url)
    add("--json", action="store_true", help="print one JSON object")
    device = "check a PyTorch device instead, such as cuda or mps: train there and on the CPU"
    add("--device", metavar="NAME", help=device)
    large = "size of the test payload (default: 64)"
    add("--large", type=amount, default=64, metavar="MIB", help=large)
    add("--keys", type=amount, default=1100, help="keys to list (default: 1100)")
    add("--samples", type=amount, default=20, help="measurements of each latency (default: 20)")
    add("--seconds", type=_positive, default=120.0, help="time limit (default: 120)")
    _add_run_options(parser)
    prices = parser.add_argument_group("prices in dollars (default: AWS S3 Standard, us-east-1)")
    for name, what in PRICES.items():
        default, text = getattr(Prices(), name), f"{what} (default: %(default)g)"
        prices.add_argument(f"--price-{name}", type=float, default=default, help=text)
    return parser


class _DescribesRun(argparse.Action):
    """Stores an option of the run and notes that it was given, even if it equals the default."""

    def __call__(self, _: object, into: argparse.Namespace, value: object, *__: object) -> None:
        vars(into).update({self.dest: value, "given": (*into.given, self.dest)})


def _add_run_options(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(given=())
    group = parser.add_argument_group(
        "the run whose bill and memory are estimated",
        "As with DiLoCo.auto, the run chooses the options that you leave out.",
    )
    usual, add = Plan(), partial(group.add_argument, action=_DescribesRun)
    for flag, kind, default, what in (
        ("--nodes", amount, usual.nodes, "machines that train"),
        ("--params", amount, usual.parameters, "parameters of the model, such as 350M"),
        ("--step-seconds", _positive, usual.step_seconds, "how long an optimizer step takes"),
        ("--poll", _positive, usual.poll, "poll_interval of the sessions, in seconds"),
    ):
        add(flag, type=kind, default=default, help=f"{what} (default: %(default)g)")
    model = "a safetensors file or a model's folder, for real shapes in place of --params"
    add("--model", type=local_path, metavar="PATH", help=model)
    add("--sync-every", type=amount, default=usual.sync_every, help="as in DiLoCo.auto")
    for flag in ("--fragments", "--full-every"):
        add(flag, type=amount, help="as in DiLoCo.auto")
    precisions = [str(one).upper() for one in PAYLOAD_DTYPES]
    for flag, choices, text in (
        ("--dtype", PARAMETER_DTYPES, "dtype of the parameters (default: F32)"),
        ("--precision", precisions, "as delta_dtype"),
        ("--commit-precision", precisions, "as commit_dtype"),
    ):
        add(flag, type=_dtype, choices=choices, help=text)
    up = "what a node's link sends; predicts the period"
    add("--uplink", type=_positive, metavar="MBIT/S", help=up)
    down = "what it receives (default: --uplink)"
    add("--downlink", type=_positive, metavar="MBIT/S", help=down)
    scratch = "as in Session: a folder, auto or none (default: auto)"
    add("--scratch", default="auto", metavar="FOLDER", help=scratch)


def _dtype(text: str) -> str:
    """The safetensors name of a dtype such as ``bfloat16``, ``fp32`` or ``torch.float16``."""
    name = text.upper().removeprefix("TORCH.").replace("FLOAT", "F").replace("FP", "F")
    return {"HALF": "F16", "F8": "F8_E4M3", "F8_E4M3FN": "F8_E4M3"}.get(name, name)


def _positive(text: str) -> float:
    with suppress(ValueError):
        if 0 < (value := float(text)) < math.inf:
            return value
    raise argparse.ArgumentTypeError(f"{text} is not a number over 0")


async def run(arguments: argparse.Namespace) -> int:
    """Examine the store, if there is one, and print the findings and the estimates."""
    if arguments.device is not None:
        return await _run_on_device(arguments)
    url, plan = arguments.url, _plan(arguments)
    prices = Prices(**{name: getattr(arguments, f"price_{name}") for name in PRICES})
    scratch, link = _scratch(arguments.scratch), _link(arguments)
    if url is None:
        if not arguments.given:  # a script whose $URL is empty must not report success
            raise ValueError("pass the url of a store, or describe a run, such as --params 7B")
        fields, lines = _estimated(plan, prices, scratch, link)
        lines += ["", "No store was examined: pass its address for that."]
        print(json.dumps(fields) if arguments.json else "\n".join(lines))
        return FINE
    extent = Extent(arguments.large * 2**20, arguments.keys, arguments.samples, arguments.seconds)
    if not arguments.json:
        print(f"examining the store, for {extent.seconds:g} s at most", file=sys.stderr)
    with cancelled_by_signals():
        found = await _examined(url, extent)
    if found.usable and (stored := await _stored_plan(url, extent)):
        plan = _plan(arguments, stored)
    elif found.usable and arguments.given and (folder := path_of(url)):
        found.findings += _lack_of_room(Path(folder), plan)
    if found.usable and url.partition("://")[0].lower() in CLOUD_OPTIONS:
        found.findings.append(_soft_delete(url, bill.over_a_month(plan), prices))
    fields, lines = _estimated(plan, prices, scratch, link)
    if arguments.json:
        findings = [asdict(one) for one in found.findings]
        latency = {one.operation: asdict(one) for one in found.latency}
        verdict = {"url": url, "usable": found.usable, "verdict": found.verdict}
        print(json.dumps({**verdict, "findings": findings, "latency_ms": latency, **fields}))
    else:
        print(*_lines_of_store(found), *(lines if found.usable else ()), sep="\n")
        print(f"\n{found.verdict}")
    return FINE if found.usable else FAULTY


async def _run_on_device(arguments: argparse.Namespace) -> int:
    if arguments.url is not None or arguments.given:
        raise ValueError("--device checks only the device: leave out the url and the run's options")
    from gradientmail.commands.devices import examine_device

    findings = await examine_device(arguments.device, arguments.seconds)
    states = {one.state for one in findings}
    usable = states == {"ok"}
    verdict = "Training on this device gives the CPU's results."
    if not usable:
        verdict = (
            "This device cannot be used." if "fault" in states else "Not every check has ended."
        )
    if arguments.json:
        fields = {"device": arguments.device, "usable": usable, "verdict": verdict}
        print(json.dumps({**fields, "findings": [asdict(one) for one in findings]}))
    else:
        print(*_lines_of_findings(findings), f"\n{verdict}", sep="\n")
    return FINE if usable else FAULTY


def _lines_of_findings(findings: list[Finding]) -> Iterator[str]:
    yield from table([(one.check, one.state, one.detail) for one in findings])
    for advice in dict.fromkeys(one.advice for one in findings if one.advice):
        concerned = ", ".join(one.check for one in findings if one.advice == advice)
        yield f"\n{concerned}: {advice}."


# The store


async def _examined(url: str, extent: Extent) -> Examination:
    """Open the store twice and examine it. Empty folders that opening it made are removed."""
    new: list[Path] = []

    def opened() -> tuple[Mailbox, Mailbox]:
        if folder := path_of(url):
            inner = Path(folder).resolve() / RESERVED
            new.extend(one for one in (inner, *inner.parents) if not os.path.lexists(one))
        return open_with_key(url, customer_key()), open_with_key(url, customer_key())

    limit = max(extent.seconds, OPEN_SECONDS)
    try:
        return await examine(*await asyncio.wait_for(asyncio.to_thread(opened), limit), extent)
    except TimeoutError:
        return Examination([no_answer("reachable", limit)])
    finally:
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(_remove_if_empty, new), INTERRUPTED_SECONDS)


async def _stored_plan(url: str, extent: Extent) -> Plan | None:
    """The plan of the run at ``url``; None if there is none, or if it cannot be read in time."""
    with suppress(GradientMailError, OSError):  # the examination has reported what is wrong
        async with asyncio.timeout(max(extent.seconds, OPEN_SECONDS)):
            exchange = await open_exchange(url)
            found = await find_run(exchange, url)
            recent = range(await newest_round(exchange, found) + 1)[-RECENT - 1 :]
            return bill.plan_of(found, await read_records(exchange, recent))
    return None


def _remove_if_empty(folders: list[Path]) -> None:
    for folder in folders:
        with suppress(OSError):
            folder.rmdir()


def _lack_of_room(folder: Path, plan: Plan) -> Iterator[Finding]:
    """A warning if the disk of ``folder`` cannot hold the planned run."""
    disk, kept = shutil.disk_usage(_existing(folder)), bill.requests_of(plan).stored_bytes
    if disk.total and disk.free < kept:  # some mounts report no size
        detail = f"the run will keep {kept / 1e9:.1f} GB, and {disk.free / 1e9:.1f} GB are free"
        yield Finding("room", "warning", detail, "give a new run a larger disk, or a bucket")


def _soft_delete(url: str, plan: Plan, prices: Prices) -> Finding:
    cost = soft_delete.monthly_dollars(
        bill.uploaded_bytes(plan) / plan.round_seconds, prices.storage
    )
    one = soft_delete.caution(cloud_address(url), f"{cost} a month more than the estimate")
    return Finding(one.subject, "warning", one.detail, one.advice)


def _existing(folder: Path) -> Path:
    """``folder`` or its nearest existing ancestor. A session would create it on that disk."""
    return next(one for one in (folder, *folder.absolute().parents) if os.path.lexists(one))


def _lines_of_store(found: Examination) -> Iterator[str]:
    yield from _lines_of_findings(found.findings)
    if found.latency:
        rows = [(one.operation, f"{one.median:.1f}", f"{one.p95:.1f}") for one in found.latency]
        yield ""
        yield from table([("operation", "median ms", "p95 ms"), *rows])


# The estimates


def _plan(arguments: argparse.Namespace, stored: Plan | None = None) -> Plan:
    """The run that ``DiLoCo.auto`` makes of the flags, or the ``stored`` one changed by them."""
    if stored and not arguments.given:
        return stored
    flags = {FIELDS.get(name, name): getattr(arguments, name) for name in arguments.given}
    given: dict[str, Any] = {
        k: None if x == "NONE" else x for k, x in flags.items() if hasattr(Plan, k)
    }
    options = {name: given.pop(name) for name in bill.OPTIONS if name in given}
    plan = replace(stored or Plan(), **given)
    if arguments.model and "parameters" in given:
        raise ValueError("pass either --model or --params")
    schema = _schema_in(arguments.model) if arguments.model else plan.schema
    if schema and "parameters" not in given:
        plan = plan.of_model(tuple(replace(x, dtype=arguments.dtype or x.dtype) for x in schema))
    else:
        plan = replace(plan, schema=())
    if stored is None:
        plan = plan.with_options(DiLoCo.auto(**options))
    else:  # its other options make room for the given ones
        base = replace(plan.options, adaptive=plan.options.adaptive and "sync_every" not in options)
        period = options.setdefault("sync_every", max(plan.sync_every, options.get("fragments", 0)))
        if not base.adaptive:
            options.setdefault("fragments", min(plan.fragments, period))
        if not options.get("commit_dtype", plan.commit_dtype):
            options.setdefault("full_every", None)
        plan = replace(plan, options=base, **options)
    return links.adapted(plan, *_link(arguments) or ())


def _schema_in(path: Path) -> Schema:
    """The tensors that could be trained, of a safetensors file or of a model's folder."""
    files = weight_files(path) if path.is_dir() else [path]
    found = (one.tensor for file in files for one in tensors_in(file))
    schema = [TensorSpec(x.name, x.dtype, x.shape) for x in found if x.dtype in PARAMETER_DTYPES]
    if not schema:
        raise ValueError(f"--model {path} has no safetensors of {', '.join(PARAMETER_DTYPES)}")
    return tuple(schema)


def _scratch(text: str) -> Scratch:
    """The value of ``--scratch``, as a session would have it."""
    where = scratch_of(None if text.lower() == "none" else text)
    if isinstance(where, Path) and not (disk := _existing(where)).is_dir():
        raise ValueError(f"--scratch must be a folder, and {disk} is none")
    return where


def _link(arguments: argparse.Namespace) -> Link:
    if arguments.downlink and not arguments.uplink:
        raise ValueError("--downlink needs --uplink")
    return arguments.uplink and (arguments.uplink, arguments.downlink or arguments.uplink)


def _estimated(
    plan: Plan, prices: Prices, scratch: Scratch, link: Link
) -> tuple[dict[str, object], list[str]]:
    """The estimates as the fields of ``--json``, and as text."""
    costs, memory = bill.monthly_dollars(bill.over_a_month(plan), prices), _memory(plan, scratch)
    fields, lines = _estimates(plan, costs, memory), list(_lines_of_estimates(plan, costs, memory))
    if link is not None:
        found = links.choices(plan, *link)
        fields["choices"] = [asdict(one) for one in found]
        lines += links.lines_of_advice(found)
    return fields, lines


def _memory(plan: Plan, scratch: Scratch) -> MemoryPlanned:
    """The host memory that a node of this run would take on this machine."""
    budget, available = Budget.of_run(plan.costs, THREADS), available_memory()
    folder = default_folder(budget, available) if scratch == "auto" else scratch
    if folder is not None:
        if file_system(disk := _existing(folder)) not in IN_MEMORY:
            return replace(estimate(budget, MappedFiles(disk), available), scratch=str(folder))
        warn(f"{folder} cannot be the scratch folder: it keeps its files in memory")
    return estimate(budget, None, available)


def _estimates(plan: Plan, costs: dict[str, float], memory: MemoryPlanned) -> dict[str, object]:
    per_round = asdict(bill.requests_of(plan))
    follower, closer = bill.link_megabits(plan)
    return {
        "plan": {k: x for k, x in asdict(plan).items() if k not in ("schema", "options")},
        "stored_bytes": round(per_round.pop("stored_bytes")),
        "round": {"seconds": plan.round_seconds, **per_round},
        "link_megabits": {"follower": follower, "closer": closer},
        "monthly_dollars": costs,
        "memory": asdict(memory),
    }


def _lines_of_estimates(
    plan: Plan, costs: dict[str, float], memory: MemoryPlanned
) -> Iterator[str]:
    one = bill.requests_of(plan)
    yield (
        f"\n{counted(plan.nodes, 'node')}, {plan.parameters:,} parameters, a round every "
        f"{round(plan.round_seconds, 2):g} s. A round is {one.puts:.0f} PUT, {one.lists:.1f} LIST "
        f"and {one.gets:.0f} GET, {shown_bytes(round(one.received_bytes))} read; "
        f"{shown_bytes(round(one.stored_bytes))} are kept."
    )
    follower, closer = (max(round(rate), 1) for rate in bill.link_megabits(plan))
    yield (
        f"A node's link must carry {follower:,} Mbit/s, and that of the node that closes rounds "
        f"{closer:,} Mbit/s.\nSlower links (--uplink, --downlink) lengthen the period."
    )
    parts = ", ".join(f"{name} {dollars:.2f}" for name, dollars in costs.items())
    yield f"Estimate for a month of training: ${sum(costs.values()):,.2f} ({parts}),"
    yield "if the store charges by request and gigabyte, at the prices that --help shows or yours."
    if (month := bill.over_a_month(plan)) != plan:
        yield (
            f"In a bucket the period grows from {plan.sync_every} steps, to save egress. The "
            f"estimate is for the month's mean, {month.sync_every}."
        )
    aws = bill.monthly_dollars(month, Prices(egress=EGRESS["AWS"], uploads=EGRESS["AWS"]))
    if not costs["egress"]:
        yield f"A store at AWS would add ${aws['egress']:,.0f} for downloads by nodes outside it."
    if not costs["uploads"]:
        yield f"Nodes at AWS would add ${aws['uploads']:,.0f} for uploads to a store outside it."
    if plan == links.adapted(Plan().with_options(DiLoCo.auto())):
        yield "This run is an example. Describe yours with --params, --nodes and --step-seconds."
    where = "warning: on this machine" if isinstance(memory, MemoryShort) else "On this machine"
    yield f"\n{where}, with {counted(plan.fragments, 'fragment')} of {plan.dtype}: {memory}."
