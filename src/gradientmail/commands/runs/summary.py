"""A run in one line: its state, its progress and its size, from a bounded number of requests."""

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Literal

from gradientmail.commands.runs.best import best_of
from gradientmail.commands.runs.learners import NodeRecords, Rounds, learners_of
from gradientmail.commands.runs.overview import Phase, read_overview
from gradientmail.commands.runs.records import read_records, shown_progress
from gradientmail.commands.runs.trials import Score, settings_of
from gradientmail.core.exchange import layout
from gradientmail.core.syncer.run_discovery import find_manifest
from gradientmail.errors import ProtocolError
from gradientmail.events.base import shown_bytes, shown_seconds
from gradientmail.features.admission.jobs import JobLog, Settings
from gradientmail.features.admission.keys import FORK_DRAFT
from gradientmail.features.admission.liveness import read_beats
from gradientmail.features.departures.records import UNPLANNED
from gradientmail.features.metrics.evaluations import EvaluationLog
from gradientmail.features.model_state.keys import parse_state_key
from gradientmail.node.records import ExtendedExchange, ExtendedRound
from gradientmail.node.run import ExtendedRun, read_run
from gradientmail.node.run_keys import is_run_key

SIZED_ROUNDS = 64
"""The size of a run's commits is estimated from the records of at most this many rounds."""
JUDGED_ROUNDS = 8
"""The nodes of a listed run are judged by this many of its newest rounds."""
SHOWN = (*UNPLANNED, "silent")
"""The reasons for which absent nodes are counted in the table."""
HEADINGS = ("state", "nodes", "progress", "round", "last commit", "parameters", "size")

type RunState = Literal["starting", "training", "idle", "stopped early", "finished", "unreadable"]
STATES: dict[Phase, RunState] = {
    "starting": "training",
    "training": "training",
    "stopped early": "stopped early",
    "finished": "finished",
}
"""In any other phase, a run is listed as idle."""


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
    """How many nodes are away and not replaced, by their reason, such as ``failed``."""
    best: Score | None = None
    settings: Settings = field(default_factory=dict)
    """Those of the run's job."""


def cells_of(summary: Summary, now: float) -> tuple[str, ...]:
    """The texts under ``HEADINGS``."""
    committed_at = summary.committed_at
    absent = ", ".join(f"{summary.absent[why]} {why}" for why in SHOWN if why in summary.absent)
    return (
        summary.state,
        str(len(summary.nodes)) + (f" ({absent})" if absent else ""),
        "-" if summary.progress is None else shown_progress(summary.progress),
        "-" if summary.round is None else str(summary.round),
        "-" if committed_at is None else f"{shown_seconds(max(now - committed_at, 0.0))} ago",
        "-" if summary.parameters is None else f"{summary.parameters:,}",
        "-" if summary.stored_bytes is None else shown_bytes(summary.stored_bytes),
    )


async def holds_run(exchange: ExtendedExchange) -> bool:
    """Whether a store holds a run, or what is left of one.

    The manifest is no proof, since other programs have files of that name too.
    """
    keys = [*await exchange.keys(layout.BLOBS_INIT), *await exchange.keys(layout.CLAIMS)]
    if any(map(is_run_key, keys)):
        return True
    return await exchange.mailbox.get(layout.round_key(0)) is not None


async def read_summary(exchange: ExtendedExchange, now: float) -> Summary:
    """Summarize a store that ``holds_run``, at the time ``now``."""
    try:
        manifest = await find_manifest(exchange)
        if manifest is None:
            nodes = await _lease_holders(exchange, now)
            if await exchange.keys(FORK_DRAFT):
                return Summary("idle", nodes)
            return Summary("starting" if nodes else "unreadable", nodes)
        exchange.run_id = manifest.run_id
        run = read_run(manifest)
        overview = await read_overview(exchange, run, now, recent=JUDGED_ROUNDS)
        record = await exchange.round(overview.newest) if overview.newest >= 0 else None
    except ProtocolError:
        return Summary("unreadable", await _lease_holders(exchange, now))

    fleet = overview.fleet
    absent = [node.absence for node in overview.learners if node.absence]
    planned = (each for each in fleet.absences.values() if each.reason not in UNPLANNED)
    absent += [each.reason for each in planned if each.learner not in fleet.out]
    records_bytes = (overview.newest + 1) * len(record.to_bytes()) if record else 0
    nodes = tuple(node.learner for node in overview.learners if node.is_alive)
    state = STATES.get(overview.phase, "idle")
    evaluations = await EvaluationLog(exchange.mailbox, exchange.run_id).summary()
    best = await best_of(exchange, run, record, evaluations)
    described = await JobLog(exchange.mailbox, exchange.run_id).newest()
    return Summary(
        "idle" if state == "training" and not nodes else state,
        nodes,
        round=record.round if record else None,
        committed_at=record.closed_at if record else None,
        progress=overview.progress,
        parameters=sum(spec.count for spec in run.schema),
        stored_bytes=len(manifest.to_bytes()) + records_bytes + await _payload_bytes(exchange, run),
        absent=dict(sorted(Counter(absent).items())),
        best=None if best is None else Score(best.name, best.value, run.algorithm.best_mode),
        settings=settings_of(described.job) if described else {},
    )


async def _lease_holders(exchange: ExtendedExchange, now: float) -> tuple[str, ...]:
    """The live nodes of a run that has no readable rounds."""
    beats = await read_beats(exchange, await exchange.keys(layout.LEASES))
    learners = learners_of(NodeRecords(beats), Rounds([], fragments=1), now)
    return tuple(node.learner for node in learners if node.is_alive)


async def _payload_bytes(exchange: ExtendedExchange, run: ExtendedRun) -> int:
    """A listing gives no sizes, so they come from the records that refer to the payloads."""
    total = sum(ref.size for ref in run.manifest.init)
    commits = defaultdict[int, list[str]](list)
    states = 0
    for key in await exchange.keys(layout.BLOBS):
        blob = layout.parse_blob_key(key)
        if blob is not None and blob.kind == "round":
            commits[blob.index].append(key)
        elif blob is not None and blob.kind == "snapshot":
            total += run.costs.parts[blob.index % len(run.fragments)].delta
        elif parse_state_key(key) is not None:
            states += 1
    stride = max(math.ceil(len(commits) / SIZED_ROUNDS), 1)
    records = await read_records(exchange, list(commits)[::stride])
    sizes = [_commit_bytes(record, commits[record.round]) for record in records]
    state_sizes = [record.state.payload.size for record in records if record.state]
    return total + round(len(commits) * fmean(sizes or [0]) + states * fmean(state_sizes or [0]))


def _commit_bytes(record: ExtendedRound, stored: Sequence[str]) -> int:
    refs = [record.theta, record.outer, *([record.update.payload] if record.update else [])]
    return sum(ref.size for ref in refs if ref.key in stored)
