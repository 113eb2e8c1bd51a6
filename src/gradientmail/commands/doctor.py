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
from typing import Any

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.arithmetic.numpy.compiler import arithmetic_line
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
from gradientmail.commands.models.parts import weight_files
from gradientmail.commands.runs import bill, estimates, links
from gradientmail.commands.runs.bill import PlannedRun, Prices
from gradientmail.commands.runs.records import RECENT, newest_round, read_records
from gradientmail.commands.stores.examination import (
    INTERRUPTED_SECONDS,
    Examination,
    Extent,
    Finding,
    examine,
    finding_of,
    no_answer,
)
from gradientmail.core.algorithm.options import PAYLOAD_DTYPES
from gradientmail.errors import GradientMailError
from gradientmail.events import MemoryPlanned
from gradientmail.features.scratch.budget import Budget, Where, default_folder, estimate
from gradientmail.features.scratch.machine import IN_MEMORY, available_memory, file_system
from gradientmail.features.scratch.mapped_files import MappedFiles
from gradientmail.features.timing.costs import THREADS, soft_delete_dollars
from gradientmail.mailbox.base import RESERVED, Mailbox
from gradientmail.mailbox.cloud import soft_delete
from gradientmail.mailbox.urls import (
    CLOUD_OPTIONS,
    cloud_address,
    is_on_a_disk,
    open_with_key,
    path_of,
)
from gradientmail.node.settings import scratch_of
from gradientmail.utils.safetensors_file import tensors_in
from gradientmail.utils.schema import PARAMETER_DTYPES, Schema, TensorSpec

type LinkRates = tuple[float, float] | None

OPEN_SECONDS = 10.0
"""Opening a store may take this many seconds, or the time limit of the checks if that is longer."""
PRICES = {
    "writes": "per million PUT and LIST requests",
    "reads": "per million GET requests",
    "storage": "per GB stored for a month",
    "egress": "per GB downloaded from the store (egress)",
    "uploads": "per GB that a node uploads, if its own cloud bills egress",
}
FIELDS = {"params": "parameters", "precision": "delta_dtype", "commit_precision": "commit_dtype"}
"""The fields of ``PlannedRun`` whose flags have another name."""


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "doctor",
        help="check a store, and estimate a run's bandwidth, cost and memory",
        description="Check that a store can hold a run, measure its latency and throughput, and "
        "estimate a node's memory and, for a bucket or with a --price, the run's cost. If the "
        "store already holds a run, the estimates are for that run. Exit status: 0 if the store "
        "can be used, 1 if not, 2 for invalid arguments.",
    )
    add = parser.add_argument
    url = f"{URL_HELP}; omit it to get only the estimates"
    add("url", nargs="?", help=url)
    add("--json", action="store_true", help="print one JSON object")
    device = (
        "check a PyTorch device such as cuda or mps instead: train two nodes on it, and compare "
        "their results with the expected ones"
    )
    add("--device", metavar="NAME", help=device)
    large = "size of the test payload (default: 64)"
    add("--large", type=amount, default=64, metavar="MIB", help=large)
    add(
        "--keys",
        type=amount,
        default=1100,
        help="number of keys in the listing test (default: 1100)",
    )
    add(
        "--samples",
        type=amount,
        default=20,
        help="number of measurements per latency (default: 20)",
    )
    add("--seconds", type=_positive, default=120.0, help="time limit (default: 120)")
    _add_run_options(parser)
    prices = parser.add_argument_group("prices in dollars (default: AWS S3 Standard, us-east-1)")
    for name, what in PRICES.items():
        default = getattr(Prices(), name)
        text = f"{what} (default: %(default)g)"
        prices.add_argument(f"--price-{name}", type=float, default=default, help=text)
    return parser


class _DescribesRun(argparse.Action):
    """Stores an option of the run and notes that it was given, even if it equals the default."""

    def __call__(self, _: object, into: argparse.Namespace, value: object, *__: object) -> None:
        setattr(into, self.dest, value)
        into.given = (*into.given, self.dest)


def _add_run_options(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(given=())
    group = parser.add_argument_group(
        "the run to estimate cost and memory for",
        "Options that you omit are chosen automatically, as with DiLoCo.auto.",
    )
    usual = PlannedRun()
    add = partial(group.add_argument, action=_DescribesRun)
    for flag, kind, default, what in (
        ("--nodes", amount, usual.nodes, "number of training machines"),
        ("--ranks", amount, 1, "processes per node, one for each GPU"),
        ("--params", amount, usual.parameters, "number of model parameters, such as 350M"),
        ("--step-seconds", _positive, usual.step_seconds, "duration of one optimizer step"),
    ):
        add(flag, type=kind, default=default, help=f"{what} (default: %(default)g)")
    steps = "optimizer steps of the job on one machine; used to predict its sync intervals"
    add("--steps", type=amount, help=steps)
    poll = "poll_interval of the sessions, in seconds (default: adapts to the rounds)"
    add("--poll", type=_positive, default=usual.poll, help=poll)
    model = "a safetensors file or a model folder to read tensor shapes from, instead of --params"
    add("--model", type=local_path, metavar="PATH", help=model)
    add("--sync-every", type=amount, default=usual.sync_every, help="as in DiLoCo.auto")
    for flag in ("--fragments", "--full-every"):
        add(flag, type=amount, help="as in DiLoCo.auto")
    precisions = [str(dtype).upper() for dtype in PAYLOAD_DTYPES]
    for flag, choices, text in (
        ("--dtype", PARAMETER_DTYPES, "dtype of the parameters (default: F32)"),
        ("--precision", precisions, "as delta_dtype"),
        ("--commit-precision", precisions, "as commit_dtype"),
    ):
        add(flag, type=_dtype, choices=choices, help=text)
    up = "a node's upload bandwidth; used to predict the sync interval"
    add("--uplink", type=_positive, metavar="MBIT/S", help=up)
    down = "a node's download bandwidth (default: --uplink)"
    add("--downlink", type=_positive, metavar="MBIT/S", help=down)
    ssh = "the mailbox is on one node's disk, and that node's link carries all traffic"
    group.add_argument("--ssh", action="store_true", help=f"{ssh} (default for an ssh:// address)")
    scratch = "as in Session: a folder, auto or none (default: auto)"
    add("--scratch", default="auto", metavar="FOLDER", help=scratch)


def _dtype(text: str) -> str:
    """The safetensors name of a dtype such as ``bfloat16``, ``fp32`` or ``torch.float16``."""
    name = text.upper().removeprefix("TORCH.").replace("FLOAT", "F").replace("FP", "F")
    return {"HALF": "F16", "F8": "F8_E4M3", "F8_E4M3FN": "F8_E4M3"}.get(name, name)


def _positive(text: str) -> float:
    with suppress(ValueError):
        value = float(text)
        if 0 < value < math.inf:
            return value
    raise argparse.ArgumentTypeError(f"{text} is not a positive number")


async def run(arguments: argparse.Namespace) -> int:
    """Examine the store, if there is one, and print the findings and the estimates."""
    if arguments.device is not None:
        return await _run_on_device(arguments)
    url = arguments.url
    workload = _workload(arguments)
    prices = Prices(**{name: getattr(arguments, f"price_{name}") for name in PRICES})
    scratch = _scratch(arguments.scratch)
    link = _link(arguments)
    if url is None:
        if not arguments.given:  # a script whose $URL is empty must not report success
            raise ValueError("pass the url of a store, or describe a run, such as --params 7B")
        fields, lines = _estimated(arguments, workload, prices, scratch, link)
        lines += ["", "No store was checked: pass its address to check one."]
        print(json.dumps(fields) if arguments.json else "\n".join(lines))
        return FINE

    extent = Extent(
        large_bytes=arguments.large * 2**20,
        keys=arguments.keys,
        samples=arguments.samples,
        seconds=arguments.seconds,
    )
    if not arguments.json:
        print(f"checking the store for up to {extent.seconds:g} s", file=sys.stderr)
    with cancelled_by_signals():
        found = await _examined(url, extent)
    if found.usable:
        stored = await _stored_workload(url, extent)
        folder = path_of(url)
        if stored:
            workload = _workload(arguments, stored)
        elif arguments.given and folder:
            found.findings += _lack_of_room(Path(folder), workload)
        if url.partition("://")[0].lower() in CLOUD_OPTIONS:
            found.findings.append(_soft_delete(url, bill.over_a_month(workload), prices))

    fields, lines = _estimated(arguments, workload, prices, scratch, link)
    if arguments.json:
        findings = [asdict(finding) for finding in found.findings]
        latency = {timed.operation: asdict(timed) for timed in found.latency}
        verdict = {"url": url, "usable": found.usable, "verdict": found.verdict}
        print(json.dumps({**verdict, "findings": findings, "latency_ms": latency, **fields}))
    else:
        print(*_lines_of_store(found), sep="\n")
        if found.usable:
            print(*lines, sep="\n")
        print(f"\n{found.verdict}")
    return FINE if found.usable else FAULTY


async def _run_on_device(arguments: argparse.Namespace) -> int:
    if arguments.url is not None or arguments.given:
        raise ValueError("--device checks only the device: omit the url and the run's options")
    from gradientmail.commands.devices.examination import examine_device

    if not arguments.json:
        print(f"checking the device for up to {arguments.seconds:g} s", file=sys.stderr)
    report = await examine_device(arguments.device, arguments.seconds)
    if arguments.json:
        fields = {"device": arguments.device, "usable": report.usable, "verdict": report.verdict}
        print(json.dumps({**fields, **asdict(report)}))
    else:
        print(*table(list(report.versions.items())), "", sep="\n")
        print(*_lines_of_findings(report.findings), sep="\n")
        print(f"\nNot run: {'; '.join(report.not_run)}.\n\n{report.verdict}")
    return FINE if report.passed else FAULTY


def _lines_of_findings(findings: list[Finding]) -> Iterator[str]:
    yield from table([(finding.check, finding.state, finding.detail) for finding in findings])
    for advice in dict.fromkeys(finding.advice for finding in findings if finding.advice):
        concerned = ", ".join(finding.check for finding in findings if finding.advice == advice)
        yield f"\n{concerned}: {advice}."


# The store


async def _examined(url: str, extent: Extent) -> Examination:
    """Open the store twice and examine it. Empty folders that opening it made are removed."""
    new: list[Path] = []

    def opened() -> tuple[Mailbox, Mailbox]:
        if folder := path_of(url):
            inner = Path(folder).resolve() / RESERVED
            new.extend(path for path in (inner, *inner.parents) if not os.path.lexists(path))
        return open_with_key(url, customer_key()), open_with_key(url, customer_key())

    limit = max(extent.seconds, OPEN_SECONDS)
    try:
        writer, reader = await asyncio.wait_for(asyncio.to_thread(opened), limit)
        return await examine(writer, reader, extent)
    except TimeoutError:
        return Examination([no_answer("reachable", limit)])
    finally:
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(_remove_if_empty, new), INTERRUPTED_SECONDS)


async def _stored_workload(url: str, extent: Extent) -> PlannedRun | None:
    """The workload of the run at ``url``; None if there is none, or it cannot be read in time."""
    with suppress(GradientMailError, OSError):  # the examination has reported what is wrong
        async with asyncio.timeout(max(extent.seconds, OPEN_SECONDS)):
            exchange = await open_exchange(url)
            found = await find_run(exchange, url)
            recent = range(await newest_round(exchange, found) + 1)[-RECENT - 1 :]
            return bill.workload_of(found, await read_records(exchange, recent))
    return None


def _remove_if_empty(folders: list[Path]) -> None:
    for folder in folders:
        with suppress(OSError):
            folder.rmdir()


def _lack_of_room(folder: Path, workload: PlannedRun) -> Iterator[Finding]:
    """A warning if the disk of ``folder`` cannot hold the planned run."""
    disk = shutil.disk_usage(_existing(folder))
    kept = bill.requests_of(workload).stored_bytes
    if disk.total and disk.free < kept:  # some mounts report no size
        detail = (
            f"the run will keep {kept / 1e9:.1f} GB, but only {disk.free / 1e9:.1f} GB are free"
        )
        yield Finding("room", "warning", detail, "use a larger disk or a bucket for a new run")


def _soft_delete(url: str, workload: PlannedRun, prices: Prices) -> Finding:
    cost = soft_delete_dollars(
        bill.uploaded_bytes(workload) / workload.round_seconds, prices.storage
    )
    caution = soft_delete.caution(cloud_address(url), f"{cost} a month more than the estimate")
    return finding_of(caution)


def _existing(folder: Path) -> Path:
    """``folder`` or its nearest existing ancestor. A session would create it on that disk."""
    return next(path for path in (folder, *folder.absolute().parents) if os.path.lexists(path))


def _lines_of_store(found: Examination) -> Iterator[str]:
    yield from _lines_of_findings(found.findings)
    if found.latency:
        rows = [
            (timed.operation, f"{timed.median:.1f}", f"{timed.p95:.1f}") for timed in found.latency
        ]
        yield ""
        yield from table([("operation", "median ms", "p95 ms"), *rows])


# The estimates


def _workload(arguments: argparse.Namespace, stored: PlannedRun | None = None) -> PlannedRun:
    """The run that ``DiLoCo.auto`` makes of the flags, or the ``stored`` one changed by them."""
    over_ssh = arguments.ssh or (arguments.url or "").lower().startswith("ssh://")
    if stored and not arguments.given:
        return replace(stored, over_ssh=over_ssh)
    options: dict[str, Any] = {}
    given: dict[str, Any] = {}
    for flag in arguments.given:
        name = FIELDS.get(flag, flag)
        value = getattr(arguments, flag)
        if name in bill.OPTIONS:
            options[name] = None if value == "NONE" else value
        elif hasattr(PlannedRun, name):
            given[name] = value
    if "poll" in given:
        given["quick_poll"] = None
    workload = replace(stored or PlannedRun(), over_ssh=over_ssh, **given)
    if arguments.model and "parameters" in given:
        raise ValueError("pass either --model or --params")
    schema = _schema_in(arguments.model) if arguments.model else workload.schema
    if schema and "parameters" not in given:
        cast = (replace(spec, dtype=arguments.dtype or spec.dtype) for spec in schema)
        workload = workload.of_model(tuple(cast))
    else:
        workload = replace(workload, schema=())
    if stored is None:
        workload = workload.with_options(DiLoCo.auto(**options))
    else:
        workload = _with_changed_options(workload, options)
    link = _link(arguments)
    return links.adapted(workload, *link) if link else links.adapted(workload)


def _with_changed_options(workload: PlannedRun, given: dict[str, Any]) -> PlannedRun:
    """A stored run's workload with the ``given`` options. Its other options are made to fit."""
    is_adaptive = workload.options.adaptive and "sync_every" not in given
    changes = dict(given)
    changes.setdefault("sync_every", max(workload.sync_every, given.get("fragments", 0)))
    if not is_adaptive:
        changes.setdefault("fragments", min(workload.fragments, changes["sync_every"]))
    if not given.get("commit_dtype", workload.commit_dtype):
        changes.setdefault("full_every", None)
    return replace(workload, options=replace(workload.options, adaptive=is_adaptive), **changes)


def _schema_in(path: Path) -> Schema:
    """The tensors that could be trained, of a safetensors file or of a model's folder."""
    files = weight_files(path) if path.is_dir() else [path]
    tensors = (saved.tensor for file in files for saved in tensors_in(file))
    trainable = (tensor for tensor in tensors if tensor.dtype in PARAMETER_DTYPES)
    schema = [TensorSpec(tensor.name, tensor.dtype, tensor.shape) for tensor in trainable]
    if not schema:
        raise ValueError(f"--model {path} has no safetensors of {', '.join(PARAMETER_DTYPES)}")
    return tuple(schema)


def _scratch(text: str) -> Where:
    """The value of ``--scratch``, as a session would have it."""
    where = scratch_of("scratch", None if text.lower() == "none" else text)
    if isinstance(where, Path) and not _existing(where).is_dir():
        raise ValueError(f"--scratch must be a folder, but {_existing(where)} is not")
    return where


def _link(arguments: argparse.Namespace) -> LinkRates:
    if arguments.downlink and not arguments.uplink:
        raise ValueError("--downlink needs --uplink")
    if not arguments.uplink:
        return None
    return arguments.uplink, arguments.downlink or arguments.uplink


def _estimated(
    arguments: argparse.Namespace,
    workload: PlannedRun,
    prices: Prices,
    scratch: Where,
    link: LinkRates,
) -> tuple[dict[str, object], list[str]]:
    """The estimates as the fields of ``--json``, and as text."""
    dollars = bill.monthly_dollars(bill.over_a_month(workload), prices)
    memory = _memory(workload, scratch, arguments.ranks)
    fields = estimates.as_fields(workload, dollars, memory)
    is_free = workload.over_ssh or (arguments.url is not None and is_on_a_disk(arguments.url))
    has_prices = prices != Prices() or not is_free
    lines = list(estimates.as_lines(workload, dollars if has_prices else None, memory))
    fields["arithmetic"] = arithmetic_line()
    lines.append(arithmetic_line())
    if link is not None:
        choices = links.choices(workload, *link)
        fields["choices"] = [asdict(choice) for choice in choices]
        lines += links.lines_of_advice(choices)
    if arguments.steps:
        fields["job_intervals"] = estimates.job_intervals(workload, arguments.steps)
        lines += estimates.lines_of_job(workload, arguments.steps)
    return fields, lines


def _memory(workload: PlannedRun, scratch: Where, ranks: int) -> MemoryPlanned:
    """The host memory that a node of this run would take on this machine."""
    budget = Budget.of_run(workload.costs, THREADS, ranks=ranks)
    available = available_memory()
    folder = default_folder(budget, available) if scratch == "auto" else scratch
    if folder is not None:
        disk = _existing(folder)
        if file_system(disk) not in IN_MEMORY:
            return replace(estimate(budget, MappedFiles(disk), available), scratch=str(folder))
        warn(f"{folder} cannot be the scratch folder: it keeps its files in memory (such as tmpfs)")
    return estimate(budget, None, available)
