"""A run in one line: its state, its progress and its size, from a bounded number of requests."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Literal

from gradientmail.commands.runs.absences import read_absences, reasons_counted
from gradientmail.commands.runs.learners import read_beats, seconds_until_silent
from gradientmail.commands.runs.records import RECENT, newest_round, read_records
from gradientmail.commands.runs.state import is_reached, pending_stop, progress_of
from gradientmail.errors import ProtocolError
from gradientmail.events.base import shown_bytes, shown_seconds
from gradientmail.exchange import layout, node_ids
from gradientmail.exchange.departures import UNPLANNED
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import RoundRecord
from gradientmail.node.run import Run, read_run
from gradientmail.node.syncer.run_discovery import find_manifest

SIZED_ROUNDS = 64
"""The size of a run's commits is estimated from the records of at most this many rounds."""
HEADINGS = ("state", "nodes", "progress", "round", "last commit", "parameters", "size")

type RunState = Literal["starting", "training", "idle", "stopped early", "finished", "unreadable"]


@dataclass(frozen=True, slots=True)
class Summary:
    """What ``list`` shows of a run. The fields are keys of ``list --json``; None is unknown."""

    state: RunState
    nodes: tuple[str, ...]
    """The nodes that are alive, without dedicated aggregators."""
    round: int | None = None
    """The newest committed round."""
    committed_at: float | None = None
    """The time of that round, in seconds since 1970."""
    progress: float | None = None
    """The share of ``total_samples`` that is committed."""
    parameters: int | None = None
    stored_bytes: int | None = None
    """An estimate of what the run takes in its store."""
    absent: Mapping[str, int] = field(default_factory=dict)
    """How many nodes have left and are not back, by their reason, such as ``failed``."""


def cells_of(summary: Summary, now: float) -> tuple[str, ...]:
    """The texts under ``HEADINGS``."""
    committed_at = summary.committed_at
    absent = ", ".join(f"{summary.absent[why]} {why}" for why in UNPLANNED if why in summary.absent)
    return (
        summary.state,
        str(len(summary.nodes)) + (f" ({absent})" if absent else ""),
        "-" if summary.progress is None else f"{int(100 * summary.progress + 1e-9)}%",
        "-" if summary.round is None else str(summary.round),
        "-" if committed_at is None else f"{shown_seconds(max(now - committed_at, 0.0))} ago",
        "-" if summary.parameters is None else f"{summary.parameters:,}",
        "-" if summary.stored_bytes is None else shown_bytes(summary.stored_bytes),
    )


async def holds_run(exchange: Exchange) -> bool:
    """Whether a store holds a run, or what is left of one.

    The manifest is no proof, since other programs have files of that name too.
    """
    keys = [*await exchange.keys(layout.BLOBS_INIT), *await exchange.keys(layout.CLAIMS)]
    if any(map(layout.is_run_key, keys)):
        return True
    return await exchange.mailbox.get(layout.round_key(0)) is not None


async def read_summary(exchange: Exchange, now: float) -> Summary:
    """Summarize a store that ``holds_run``, at the time ``now``."""
    leases = await exchange.keys(layout.LEASES)
    beats = await read_beats(exchange, leases)
    alive = (name for name, beat in beats.items() if seconds_until_silent(beat, now) > 0)
    nodes = tuple(name for name in alive if not node_ids.is_merger(name))
    try:
        manifest = await find_manifest(exchange)
        if manifest is None:
            return Summary("starting" if nodes else "unreadable", nodes)
        exchange.run_id = manifest.run_id
        run = read_run(manifest)
        newest = await newest_round(exchange, run)
        record = await exchange.round(newest) if newest >= 0 else None
    except ProtocolError:
        return Summary("unreadable", nodes)

    progress, _ = progress_of(run, [record] if record else [], speed=0.0)
    absences = await read_absences(exchange, beats)
    nodes = tuple(name for name in nodes if name not in absences)
    out = layout.out_among(leases)
    state: RunState = "training" if nodes else "idle"
    if progress == 1 or layout.END in leases:
        state = "finished"
    elif not nodes and await _has_stopped(exchange, run, leases, newest):
        state = "stopped early"
    records_bytes = (newest + 1) * len(record.to_bytes()) if record else 0
    return Summary(
        state,
        nodes,
        round=record.round if record else None,
        committed_at=record.closed_at if record else None,
        progress=progress,
        parameters=sum(spec.count for spec in run.schema),
        stored_bytes=len(manifest.to_bytes()) + records_bytes + await _payload_bytes(exchange, run),
        absent=reasons_counted(each for name, each in absences.items() if name not in out),
    )


async def _has_stopped(exchange: Exchange, run: Run, leases: Sequence[str], newest: int) -> bool:
    """Whether early stopping or ``gradientmail stop`` explains that no round follows ``newest``."""
    if layout.early_stop_key(newest + 1) in leases:
        return True
    request = next(filter(None, map(layout.parse_stop_key, leases)), None)
    if request is None:
        return False
    records = await read_records(exchange, range(newest + 1)[-RECENT:])
    stop = await pending_stop(exchange, run, request, records)
    return is_reached(stop, newest, records[-1].samples if records else None)


async def _payload_bytes(exchange: Exchange, run: Run) -> int:
    """A listing gives no sizes, so they come from the records that refer to the payloads."""
    total = sum(ref.size for ref in run.manifest.init)
    commits = defaultdict[int, list[str]](list)
    for key in await exchange.keys(layout.BLOBS):
        blob = layout.parse_blob_key(key)
        if blob is not None and blob.kind == "round":
            commits[blob.index].append(key)
        elif blob is not None and blob.kind == "snapshot":
            total += run.costs.parts[blob.index % len(run.fragments)].delta
    stride = max(math.ceil(len(commits) / SIZED_ROUNDS), 1)
    records = await read_records(exchange, list(commits)[::stride])
    sizes = [_commit_bytes(record, commits[record.round]) for record in records]
    return total + round(len(commits) * fmean(sizes or [0]))


def _commit_bytes(record: RoundRecord, stored: Sequence[str]) -> int:
    refs = [record.theta, record.outer, *([record.update.payload] if record.update else [])]
    return sum(ref.size for ref in refs if ref.key in stored)
