"""``gradientmail doctor URL``: checks a store, measures its speed, and estimates a run's cost.

The command works in a temporary folder beside the run's objects, and removes that folder
afterwards. It never changes the run's objects.
"""

import argparse
import json
import os
import shutil
import sys
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from gradientmail.arguments import scratch_of
from gradientmail.commands.base import (
    FAULTY,
    FINE,
    Subcommands,
    amount,
    customer_key,
    interruptibly,
    table,
)
from gradientmail.commands.checks import CLEAN_SECONDS, Examination, Finding
from gradientmail.commands.examining import (
    REACH_SECONDS,
    Extent,
    Report,
    cleaned_unless_silent,
    examine,
    no_answer,
)
from gradientmail.commands.signals import unwinding_on_signals
from gradientmail.events import MemoryPlanned, MemoryShort
from gradientmail.events.base import counted
from gradientmail.mailbox.urls import open_with_key, path_of
from gradientmail.memory.budget import Budget, broken_link, default_folder, estimate
from gradientmail.memory.machine import IN_MEMORY, available_memory, file_system
from gradientmail.memory.mapped_files import MappedFiles
from gradientmail.operations import bill
from gradientmail.runtime.loop_thread import LoopThread
from gradientmail.schema import PARAMETER_DTYPES

OPEN_SECONDS = 10.0
"""Opening a store may take this many seconds, or the time limit of the checks if that is longer."""
FOLDER_SECONDS = 5.0
"""Seconds that the doctor waits for each fact about a folder's surroundings."""
BRIEF_SECONDS = 2.0
"""Seconds that the doctor waits for an answer after Ctrl-C, and for empty folders to be removed."""


def add_to(subcommands: Subcommands) -> None:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "doctor",
        help="check a store before a run is put into it",
        description="Check that a run can live in a store, measure it, and estimate the "
        "bill and a node's host memory. "
        "Exit status: 0 when it can be used, 1 when not, 2 for a wrong command line.",
    )
    parser.add_argument(
        "url",
        nargs="?",
        help="s3://bucket/prefix, file:///folder, or a folder; omit it to get only the estimates",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument(
        "--large",
        type=_count,
        default=64,
        metavar="MIB",
        help="size of the test payload (default: 64)",
    )
    parser.add_argument("--keys", type=_count, default=1100, help="keys to list (default: 1100)")
    parser.add_argument(
        "--samples", type=_count, default=20, help="measurements of each latency (default: 20)"
    )
    parser.add_argument("--seconds", type=_seconds, default=120.0, help="time limit (default: 120)")
    _add_run_options(parser.add_argument_group("the run whose bill and memory are estimated"))
    prices = parser.add_argument_group("prices in dollars (default: AWS S3 Standard, us-east-1)")
    for name, what in (
        ("writes", "per million PUT and LIST requests"),
        ("reads", "per million GET requests"),
        ("storage", "per GB stored for a month"),
        ("egress", "per GB that leaves the store"),
    ):
        default = getattr(bill.Prices(), name)
        text = f"{what} (default: {default:g})"
        prices.add_argument(f"--price-{name}", type=float, default=default, help=text)
    parser.set_defaults(run=run, misused=parser.error, given=())


class _DescribesRun(argparse.Action):
    """Stores an option of the run and notes that it was given, even if it equals the default."""

    def __call__(self, _: object, into: argparse.Namespace, value: object, *__: object) -> None:
        vars(into).update({self.dest: value, "given": (*into.given, self.dest)})


def _add_run_options(run_options: argparse._ArgumentGroup) -> None:
    usual, add = bill.Plan(), partial(run_options.add_argument, action=_DescribesRun)
    for name, kind, what in (
        ("nodes", _count, "machines that train"),
        ("params", amount, "parameters of the model, such as 350M"),
        ("sync_every", _count, "as in DiLoCo"),
        ("step_seconds", _seconds, "how long an optimizer step takes"),
        ("poll", _seconds, "poll_interval of the sessions, in seconds"),
    ):
        default = getattr(usual, "parameters" if name == "params" else name)
        flag, text = f"--{name.replace('_', '-')}", f"{what} (default: {default:g})"
        add(flag, type=kind, default=default, help=text)
    add(
        "--fragments",
        type=_count,
        help=f"as in DiLoCo (default: {usual.fragments}, or --sync-every if that is less)",
    )
    for name, choices, text in (
        ("--dtype", PARAMETER_DTYPES, "dtype of the parameters (default: F32)"),
        (
            "--precision",
            bill.BITS,
            "dtype of deltas, as delta_dtype (default: that of the parameters)",
        ),
        (
            "--commit-precision",
            bill.BITS,
            "dtype of commits, as commit_dtype (default: that of the parameters)",
        ),
    ):
        add(name, type=_dtype, choices=choices, default=None, help=text)
    add(
        "--scratch",
        default="auto",
        metavar="FOLDER",
        help="as in Session: a folder, auto or none (default: auto)",
    )


def run(arguments: argparse.Namespace) -> int:
    """Check the store, print the report, and return the exit status."""
    period = arguments.sync_every
    if "sync_every" not in arguments.given:
        period = max(period, arguments.fragments or 0)
    plan = bill.Plan(
        nodes=arguments.nodes,
        parameters=arguments.params,
        sync_every=period,
        fragments=arguments.fragments or min(bill.Plan().fragments, period),
        step_seconds=arguments.step_seconds,
        poll=arguments.poll,
        dtype=arguments.dtype or "F32",
        delta_dtype=arguments.precision,
        commit_dtype=arguments.commit_precision,
    )
    prices = bill.Prices(
        arguments.price_writes,
        arguments.price_reads,
        arguments.price_storage,
        arguments.price_egress,
    )
    extent = Extent(arguments.large * 2**20, arguments.keys, arguments.samples, arguments.seconds)
    costs, memory = bill.monthly_dollars(plan, prices), _memory(plan, arguments.scratch)
    estimates = _json_estimates(plan, costs, memory)
    if arguments.url is None:
        if not arguments.given:  # a script whose $URL is empty must not report success
            arguments.misused("pass the url of a store, or describe a run, such as --params 7B")
        if arguments.json:
            print(json.dumps(estimates))
        else:
            _print_estimates(plan, costs, memory)
            print("\nNo store was examined: pass its address for that.")
        return FINE
    report = examined(arguments.url, extent, quiet=arguments.json)
    if arguments.given and (lack := _lack_of_room(arguments.url, plan)):
        report = replace(report, findings=(*report.findings, lack))
    if arguments.json:
        shown = {
            "url": arguments.url,
            "usable": report.usable,
            "verdict": report.verdict,
            "findings": [asdict(finding) for finding in report.findings],
            "latency_ms": {one.operation: asdict(one) for one in report.latency},
            **estimates,
        }
        print(json.dumps(shown))
    else:
        _print(report, plan, costs, memory)
    return FINE if report.usable else FAULTY


def _json_estimates(
    plan: bill.Plan, costs: dict[str, float], memory: MemoryPlanned
) -> dict[str, object]:
    """The figures of ``_print_estimates``, for ``--json``."""
    per_round = asdict(bill.requests_of(plan))
    follower, closer = bill.link_megabits(plan)
    return {
        "plan": asdict(plan),
        "stored_bytes": round(per_round.pop("stored_bytes")),
        "round": {"seconds": plan.round_seconds, **per_round},
        "link_megabits": {"follower": follower, "closer": closer},
        "monthly_dollars": costs,
        "memory": asdict(memory),
    }


def _existing(folder: Path) -> Path:
    """``folder`` or its nearest existing ancestor. A session would create it on that disk."""
    return next(one for one in (folder, *folder.absolute().parents) if one.exists())


def _lack_of_room(url: str, plan: bill.Plan) -> Finding | None:
    """A warning if the mailbox is a folder whose disk cannot hold the planned run."""

    def free_bytes() -> int | None:
        if (name := path_of(url)) is None:
            return None
        usage = shutil.disk_usage(_existing(Path(name)))
        return usage.free if usage.total else None  # some mounts report no size

    with suppress(ValueError, OSError):  # TimeoutError is an OSError
        free, kept = interruptibly(free_bytes, FOLDER_SECONDS), bill.requests_of(plan).stored_bytes
        if free is not None and free < kept:
            detail = f"the run will keep {kept / 1e9:.1f} GB, and {free / 1e9:.1f} GB are free"
            return Finding("room", "warning", detail, "give a new run a larger disk, or a bucket")
    return None


def _memory(plan: bill.Plan, scratch: str) -> MemoryPlanned:
    """The host memory that a node of this run would take on this machine."""
    theta = round(plan.fragment_bytes(None))
    budget = Budget(
        anchors=theta * plan.fragments,
        outer=round(plan.outer_bytes * plan.fragments),
        theta=theta,
        delta=round(plan.fragment_bytes(plan.delta_dtype)),
        fp32=round(plan.fragment_bytes("F32")),
        in_flight=min(2, plan.fragments),
    )
    available = available_memory()
    where = scratch_of(None if scratch.lower() == "none" else scratch)
    folder = default_folder(budget, available) if where == "auto" else where
    if folder is None:
        return estimate(budget, None, available)
    if fault := broken_link(folder):
        raise ValueError(f"--scratch must be a folder, and {fault}")
    disk = _existing(folder)
    if not disk.is_dir():
        raise ValueError(f"--scratch must be a folder, and {disk} is a file")
    if file_system(disk) in IN_MEMORY:
        fault = (
            f"{folder} cannot be the scratch folder: it keeps its files in memory (such as tmpfs)"
        )
        print(f"warning: {fault}", file=sys.stderr)
        return estimate(budget, None, available)
    return replace(estimate(budget, MappedFiles(disk), available), scratch=str(folder))


@unwinding_on_signals()
def examined(url: str, extent: Extent, *, quiet: bool = True) -> Report:
    """Examine the store at ``url``, and remove the checks' objects even after an error.

    Unless ``quiet`` is set, a notice is printed first, because a store that does not answer can use
    up the whole time limit.
    """
    new: list[Path] = []

    def opened() -> Examination:
        new.extend(_new_folders(url))
        return Examination((open_with_key(url, customer_key()), open_with_key(url, customer_key())))

    limit = max(extent.seconds, OPEN_SECONDS)
    try:
        try:
            store = interruptibly(opened, limit)
        except TimeoutError:
            report = Report((no_answer("reachable", limit),))
        else:
            report = _checked(store, extent, quiet=quiet)
        return report
    finally:
        with suppress(TimeoutError):
            interruptibly(partial(_remove_if_empty, new), BRIEF_SECONDS)


def _checked(store: Examination, extent: Extent, *, quiet: bool) -> Report:
    """Run the checks, and then the cleanup."""
    thread, interrupted = LoopThread("gradientmail-doctor"), False
    try:
        if not quiet:
            said = f"examining the store, for {extent.seconds:g} s at most"
            print(said, file=sys.stderr, flush=True)
        report = thread.call(examine(store, extent), extent.seconds + CLEAN_SECONDS)
    except (KeyboardInterrupt, SystemExit):
        interrupted = True
        if store.written and not quiet:
            print(f"removing {store.folder}; Ctrl-C again leaves it there", file=sys.stderr)
        raise
    finally:
        patience = BRIEF_SECONDS if interrupted else REACH_SECONDS
        try:
            left = thread.call(cleaned_unless_silent(store, patience))
        finally:
            thread.stop(1.0)
        if left and interrupted and not quiet:
            print(left[-1].detail, file=sys.stderr)
    return replace(report, findings=(*report.findings, *left))


def _remove_if_empty(folders: list[Path]) -> None:
    for folder in folders:
        with suppress(OSError):  # something was put there meanwhile
            folder.rmdir()


def _new_folders(url: str) -> list[Path]:
    """The folders that opening the mailbox would create, innermost first for later removal."""
    try:
        name = path_of(url)
    except ValueError:
        return []
    if name is None:
        return []
    path = Path(name).resolve()
    inside = [path / ".tmp", path, *path.parents]
    return [folder for folder in inside if not os.path.lexists(folder)]


def _print(report: Report, plan: bill.Plan, costs: dict[str, float], memory: MemoryPlanned) -> None:
    print(table([(one.check, one.state, one.detail) for one in report.findings]))
    for advice in dict.fromkeys(one.advice for one in report.findings if one.advice):
        concerned = ", ".join(one.check for one in report.findings if one.advice == advice)
        print(f"\n{concerned}: {advice}.")
    if report.latency:
        rows = [(one.operation, f"{one.median:.1f}", f"{one.p95:.1f}") for one in report.latency]
        print("\n" + table([("operation", "median ms", "p95 ms"), *rows]))
    if report.usable:
        _print_estimates(plan, costs, memory)
    print(f"\n{report.verdict}")


def _print_estimates(plan: bill.Plan, costs: dict[str, float], memory: MemoryPlanned) -> None:
    one = bill.requests_of(plan)
    print(
        f"\n{counted(plan.nodes, 'node')}, {plan.parameters:,} parameters, a round every "
        f"{round(plan.round_seconds, 2):g} s. A round is {one.puts:.0f} PUT, {one.lists:.1f} LIST "
        f"and {one.gets:.0f} GET, {one.received_bytes / 1e6:,.0f} MB read; "
        f"{one.stored_bytes / 1e9:.2f} GB are kept."
    )
    follower, closer = (max(round(rate), 1) for rate in bill.link_megabits(plan))
    print(
        f"A node's link must carry {follower:,} Mbit/s, and that of the node that closes rounds "
        f"{closer:,} Mbit/s.\nOn slower links, raise sync_every."
    )
    parts = ", ".join(f"{name} {dollars:.2f}" for name, dollars in costs.items())
    print(f"Estimate for a month of training: ${sum(costs.values()):,.2f} ({parts}),")
    print("if the store charges by request and gigabyte, at the prices that --help shows or yours.")
    if not costs["egress"]:
        outside = bill.monthly_dollars(plan, bill.Prices(egress=bill.EGRESS))["egress"]
        print(f"That assumes free downloads. AWS would add ${outside:,.0f} for nodes outside it.")
    if plan == bill.Plan():
        print("This run is an example. Describe yours with --params, --nodes and --step-seconds.")
    fragments = counted(plan.fragments, "fragment")
    where = "warning: on this machine" if isinstance(memory, MemoryShort) else "On this machine"
    print(f"\n{where}, with {fragments} of {plan.dtype}: {memory}.")


def _dtype(text: str) -> str:
    """The safetensors name of a dtype such as ``bfloat16``, ``fp32`` or ``torch.float16``."""
    name = text.upper().removeprefix("TORCH.").replace("FLOAT", "F").replace("FP", "F")
    name = {"HALF": "F16", "F8": "F8_E4M3", "F8_E4M3FN": "F8_E4M3"}.get(name, name)
    return name if name in bill.BITS else text


def _count(text: str) -> int:
    """Parse a positive integer for argparse."""
    try:
        value = int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text} is not a whole number") from None
    if value < 1:
        raise argparse.ArgumentTypeError(f"{text} is not 1 or more")
    return value


def _seconds(text: str) -> float:
    """Parse a positive, finite number of seconds for argparse."""
    try:
        value = float(text)
    except ValueError:
        value = 0.0
    if not 0 < value < float("inf"):
        raise argparse.ArgumentTypeError(f"{text} is not a number of seconds over 0")
    return value
