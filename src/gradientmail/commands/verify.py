"""``gradientmail verify URL``: checks a mailbox against the protocol, and suggests remedies.

The command only reads, so it is safe on a live run. A live run can seem faulty for a moment, for
example when an object is listed and then swept. Such a violation counts only if a second pass finds
it too. That pass reads only the objects that the violations depend on.
"""

import argparse
import asyncio
import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial

from gradientmail import backend as backends
from gradientmail.backend.base import Backend
from gradientmail.commands.base import (
    FAULTY,
    FINE,
    Progress,
    Subcommands,
    complete,
    open_store,
    whole_number,
)
from gradientmail.errors import MissingExtra
from gradientmail.events.base import counted
from gradientmail.exchange import layout
from gradientmail.mailbox.base import Mailbox
from gradientmail.verification import Report
from gradientmail.verification.reading import all_keys
from gradientmail.verification.structure import most_leftover_rounds
from gradientmail.verification.verify import Verification

BACKENDS = {"numpy": "NumpyBackend", "torch": "TorchBackend", "mlx": "MlxBackend"}
"""The class of each backend, in the order in which ``auto`` tries them."""

_FOREIGN = (
    "a faulty node wrote it, or somebody changed it; continue from an earlier copy of the mailbox, "
    "or start a new run from the newest correct parameters"
)
REMEDIES = {
    "manifest": "check that this is the run's URL. If the run is new, try again later. If it was "
    "there before, put the object back from any copy of the mailbox (it never changes)",
    "records": (
        "put the object back from a copy of the mailbox. Without a copy, see "
        "docs/damaged-mailbox.md if it is the newest record of its fragment; an older record is "
        "not needed: do nothing. If it lies beyond the last round, it is a stray: delete it"
    ),
    "versions": _FOREIGN,
    "participants": _FOREIGN,
    "payloads": (
        "put the object back from a copy of the mailbox. A running node may still hold it; then "
        "the fragment's next commit replaces it. Otherwise see docs/damaged-mailbox.md. After a "
        "rollback as described there, do nothing: the next commit clears this violation"
    ),
    "snapshots": "nothing: closers reject this contribution; delete its record if it stays",
    "bases": _FOREIGN,
    "commits": _FOREIGN,
    "theta": _FOREIGN,
    "leftovers": "look for TaskFailed events of the task 'sweep' at the nodes: can they delete?",
    "leases": "look for TaskFailed events of the task 'lease' at the nodes: can they delete?",
}
"""Advice on a violation, by invariant."""

PASSING = {"manifest", "records", "payloads", "snapshots", "leftovers", "leases"}
"""A live mailbox may seem to break these invariants for a moment, so a second pass decides."""
PAUSE_SECONDS = 2.0
MOST_SHOWN = 10
"""The text shows at most this many violations of one invariant: the first ones and the last."""


def add_to(subcommands: Subcommands) -> None:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "verify",
        help="check a run's mailbox against every invariant that can be read from it",
        description="Reads a mailbox, of a live run too, and checks every invariant that can be "
        "read from it; commits are computed again where their deltas are still there. Writes "
        "nothing. Exit status: 0 if all holds, 1 if not, 2 for a wrong command line.",
    )
    parser.add_argument("url", help="s3://bucket/prefix, file:///folder, or the path of a folder")
    parser.add_argument(
        "--backend",
        choices=("auto", *BACKENDS, "none"),
        default="auto",
        help="the framework that recomputes commits (auto: the first installed; none: skip that)",
    )
    parser.add_argument(
        "--since",
        type=whole_number,
        default=0,
        metavar="ROUND",
        help="leave out the records of earlier rounds (the newest are always read)",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Check the mailbox, print the findings, and return the exit status."""
    mailbox = open_store(arguments.url)  # first, so that a wrong path is reported at once
    name, backend = choose(arguments.backend)
    try:
        report = _check_with_progress(mailbox, backend, arguments.since)
    except MissingExtra as error:
        if (arguments.backend, error.name) != ("auto", "ml_dtypes"):
            raise
        name, backend = choose("auto", but=name)  # only NumPy needs that package for bfloat16
        if backend is None:
            raise
        report = _check_with_progress(mailbox, backend, arguments.since)
    if arguments.json:
        print(_as_json(arguments.url, name, report))
    else:
        print(as_text(arguments.url, name, report, arguments.since, arguments.backend))
    return FINE if report.holds else FAULTY


def _check_with_progress(mailbox: Mailbox, backend: Backend | None, since: int) -> Report:
    with Progress(sys.stderr) as progress:
        progress.begin("listing the mailbox")
        payloads = partial(progress.show, what="payloads")
        return complete(
            check(mailbox, backend, since=since, on_progress=progress.show, on_payload=payloads)
        )


def choose(wanted: str, *, but: str = "") -> tuple[str, Backend | None]:
    """The name and an instance of the wanted backend; for ``auto``, the first one installed."""
    for name, cls in BACKENDS.items():
        if wanted not in ("auto", name) or name == but:
            continue
        try:
            return name, getattr(backends, cls)()
        except ImportError as error:
            if wanted == name and isinstance(error, MissingExtra):
                raise
            if wanted == name:
                raise MissingExtra(name, name) from error
    return "none", None


async def check(
    mailbox: Mailbox,
    backend: Backend | None,
    *,
    pause: float | None = None,
    since: int = 0,
    on_progress: Callable[[int, int], object] | None = None,
    on_payload: Callable[[int, int], object] | None = None,
) -> Report:
    """Verify the mailbox. If it breaks an invariant in ``PASSING``, wait ``pause`` seconds.

    A second pass then lists the mailbox and reads the suspect objects again. For these invariants,
    only its violations count.
    """

    async def look(only: set[str] | None = None) -> tuple[Report, Verification]:
        keys = await all_keys(mailbox)
        swept = not was_never_swept(keys)
        computes = backend if only is None else None
        verification = Verification(mailbox, computes, on_payload, swept=swept, only=only)
        return await verification.report(keys, since, on_progress), verification

    for _ in range(2):
        report, first = await look()
        lasting = [one for one in report.violations if one.invariant not in PASSING]
        if len(lasting) == len(report.violations):
            break
        await asyncio.sleep(PAUSE_SECONDS if pause is None else pause)
        again, second = await look(first.suspects)
        # If the manifest or a recent record has just become readable, the check starts over.
        if first.obstacles.isdisjoint(first.suspects - second.suspects):
            return replace(report, violations=tuple(dict.fromkeys((*lasting, *again.violations))))
    return report


def was_never_swept(keys: Sequence[str]) -> bool:
    """Whether every round still has all its objects, as in a run that was recorded for tests.

    The newest round is ignored, since even a live run may not have swept it yet. With fewer than
    three older rounds, the answer is False. It is also False with more rounds than a sweep may
    leave behind: such a run's nodes cannot delete.
    """
    rounds = {r for key in keys if (r := layout.parse_round_key(key)) is not None}
    snapshots = {found[0] for key in keys if (found := layout.parse_snapshot_key(key))}
    blobs = [blob for key in keys if (blob := layout.parse_blob_key(key)) is not None]
    commits = {blob.index for blob in blobs if blob.kind == "round"}
    deltas = {blob.index for blob in blobs if blob.kind == "snapshot"}
    older = rounds - {max(rounds, default=0)}
    fragments = len({blob.index for blob in blobs if blob.kind == "init"})
    is_short = 3 <= len(older) <= most_leftover_rounds(fragments)
    return is_short and older <= snapshots & commits & deltas


def _as_json(url: str, backend: str, report: Report) -> str:
    rows = [{**asdict(one), "what_to_do": REMEDIES[one.invariant]} for one in report.violations]
    found = {**asdict(report), "url": url, "backend": backend, "holds": report.holds}
    return json.dumps({**found, "violations": rows}, sort_keys=True)


def as_text(url: str, backend: str, report: Report, since: int = 0, wanted: str = "auto") -> str:
    """The report as text for a terminal. ``since`` and ``wanted`` are the command's options."""
    if report.violations and not report.rounds and report.objects == len(report.strays):
        return (
            f"there is no run in {url}; pass the address that its "
            "sessions have, or start one: the first session creates it"
        )
    first = f" from round {report.since} on" if report.since else ""
    lines = [f"{url}: {counted(report.rounds, 'round')}{first} in {report.objects} objects"]
    if since and report.holds and (since >= report.since + report.rounds):
        lines.append(f"--since {since} is beyond the newest round")
    if report.payloads:
        lines += [
            f"payloads read and hashed: {report.payloads}",
            _computed(backend, wanted, report),
        ]
    if report.strays:
        shown = ", ".join(map(repr, report.strays[:5])) + (" …" if report.strays[5:] else "")
        lines.append(f"objects that every node ignores: {len(report.strays)}: {shown}")
    for invariant in dict.fromkeys(one.invariant for one in report.violations):
        wrong = [f"WRONG {one}" for one in report.violations if one.invariant == invariant]
        if len(wrong) > MOST_SHOWN:
            wrong[MOST_SHOWN - 1 : -1] = [
                f"      … {len(wrong) - MOST_SHOWN} more; --json lists all"
            ]
        lines += [*wrong, f"      what to do: {REMEDIES[invariant]}"]
    count = len(report.violations)
    lacks_arithmetic = backend == "none" or _checked_no_commit(report)
    checked = " that can be checked without arithmetic" if lacks_arithmetic else ""
    lines.append(f"violations: {count}" if count else f"every invariant{checked} holds")
    return "\n".join(lines)


def _checked_no_commit(report: Report) -> bool:
    """Whether the run has commits, but none was compared with the version before it."""
    return report.rounds > 0 and not report.recomputed and not report.consistent


def _computed(backend: str, wanted: str, report: Report) -> str:
    """A line on how many commits were recomputed, and why the others were not."""
    if wanted == "none":
        return "no arithmetic was checked, because of --backend none"
    if backend == "none":
        return "no arithmetic was checked; that needs a --backend: pip install numpy ml-dtypes"
    if _checked_no_commit(report):
        why = (
            "the run swept its payloads before they were read. Verify it over a faster link, or "
            "after it has ended"
            if report.holds
            else "the payloads that it needs could not be read"
        )
        return f"no commit's arithmetic could be checked: {why}"
    again, traced = report.recomputed, report.consistent
    parts = [
        f"{count} {what}"
        for count, what in (
            (again, "computed again from their deltas"),
            (traced, "compared with the version before only, because their deltas are swept"),
            (report.rounds - again - traced, "older, of which only the records remain"),
        )
        if count
    ]
    return f"commits, with {backend}: {'; '.join(parts) or 'none yet'}"
