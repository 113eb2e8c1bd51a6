"""``gradientmail status URL``: who trains in a run, how fast, how well, and what is wrong."""

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, fields
from datetime import datetime
from importlib.util import find_spec
from typing import NamedTuple

from gradientmail.algorithm.diloco import DiLoCo, shortest_period
from gradientmail.commands.base import (
    FAULTY,
    FINE,
    URL_HELP,
    Subcommands,
    find_run,
    open_exchange,
    table,
)
from gradientmail.commands.runs.best import in_words
from gradientmail.commands.runs.kept import MEAN_ROUNDS, KeptRound, MeanCache
from gradientmail.commands.runs.learners import LearnerStatus
from gradientmail.commands.runs.problems import Problem, expected, problems_of
from gradientmail.commands.runs.records import is_headline, shown_value
from gradientmail.commands.runs.state import Status, read_status
from gradientmail.errors import MailboxRefused, MailboxUnavailable, ProtocolError
from gradientmail.events.base import counted, shown_rate, shown_seconds
from gradientmail.events.units import shown_amount, shown_speed, speed_unit
from gradientmail.exchange.curves import LOSS
from gradientmail.exchange.evaluations import Evaluation
from gradientmail.exchange.node_ids import is_merger

WATCH_SECONDS = 10.0
MOST_ABSENT = 20
"""The table shows at most this many nodes that are silent, unknown or have left."""
COLORS = {"live": "green", "late": "yellow", "silent": "red", "failed": "red"}
CLEAR_SCREEN = "\x1b[H\x1b[J"


class Line(NamedTuple):
    """A line of the output, with the color that ``--watch`` gives it."""

    text: str
    color: str | None = None


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "status",
        help="show a run's nodes, throughput, loss and problems",
        description=(
            "Show a run's evaluations, nodes, speedup, loss and problems, from its latest "
            "records. This makes about forty requests, however long the run is, plus "
            f"{MEAN_ROUNDS} for each kept round if there is no validation loss. Exit status: 1 if "
            "a PROBLEM is shown (for example, there is no run, a node has failed, or all nodes "
            "left before total_samples, early stopping or a gradientmail stop), 2 for invalid "
            "arguments, otherwise 0."
        ),
    )
    parser.add_argument("url", help=URL_HELP).required = False  # ``--watch URL`` takes it
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument(
        "--watch",
        nargs="?",
        const=WATCH_SECONDS,
        metavar="SECONDS",
        help="refresh at this interval in seconds (default: 10) until Ctrl-C",
    )
    return parser


async def run(arguments: argparse.Namespace) -> int:
    """Print the state of the run, once or until Ctrl-C."""
    url, seconds = _url_and_interval(arguments)
    exchange = await open_exchange(url)
    cache: MeanCache = {}
    while True:
        now = time.time()
        status = None
        try:
            status = await read_status(exchange, await find_run(exchange, url), now, cache)
            problems = problems_of(status, now)
        except ProtocolError as error:
            problems = [Problem(str(error))]
        except (MailboxUnavailable, MailboxRefused) as error:
            # Watching outlasts an outage and a change of keys, but not keys that never worked.
            if seconds is None or (isinstance(error, MailboxRefused) and not exchange.run_id):
                raise
            problems = [Problem(str(error))]
        faults = [problem.text for problem in problems if not problem.is_notice]
        if arguments.json:
            found = {
                "url": url,
                "status": status and asdict(status),
                "problems": faults,
                "notices": [problem.text for problem in problems if problem.is_notice],
            }
            print(json.dumps(found), flush=True)
        else:
            lines = list(_lines(url, status, now)) if status else []
            lines += _verdict(problems)
            _print(lines, in_place=seconds is not None and sys.stdout.isatty())
        if seconds is None:
            return FAULTY if faults else FINE
        await asyncio.sleep(seconds)


def _url_and_interval(arguments: argparse.Namespace) -> tuple[str, float | None]:
    url = arguments.url
    watch = arguments.watch
    try:
        seconds = None if watch is None else float(watch)
    except ValueError:
        if url is not None:
            raise ValueError(f"--watch takes a number of seconds, not {watch!r}") from None
        url = watch  # the command line was ``--watch URL``
        seconds = WATCH_SECONDS
    if url is None:
        raise ValueError("pass the url of a run")
    if seconds is not None and not 0.5 <= seconds < 1e6:
        raise ValueError("--watch must be at least 0.5 seconds and less than a million")
    return url, seconds


def _print(lines: Sequence[Line], *, in_place: bool) -> None:
    """With ``in_place``, clear the screen first, and use color if rich is installed."""
    if in_place and find_spec("rich"):
        from rich.console import Console

        with Console() as console:  # writes all at once
            console.clear()
            for line in lines:
                console.out(line.text, style=line.color, highlight=False)
    else:
        text = "\n".join(line.text for line in lines)
        print(CLEAR_SCREEN + text if in_place else text, flush=True)


def _lines(url: str, status: Status, now: float) -> Iterator[Line]:
    created = f"created by {status.created_by}"
    if status.created_at is not None:
        day = datetime.fromtimestamp(status.created_at).astimezone()
        created += f" on {day:%Y-%m-%d %H:%M}, {shown_seconds(now - status.created_at)} ago"
    fragments = counted(status.fragments, "fragment")
    yield Line(f"{url}: {status.parameters:,} parameters in {fragments}, {created}")
    yield Line(f"options: {', '.join(_options(status))}")
    for evaluation in filter(is_headline, status.evaluations):
        yield Line(_evaluation(evaluation, now), "bold")
    yield Line(", ".join(_pace(status, now)) if status.round >= 0 else "no round is committed yet")
    if others := [
        _evaluation(found, now) for found in status.evaluations if not is_headline(found)
    ]:
        yield Line(f"other metrics: {', '.join(others)}")
    if status.period:
        limit = f", limited by {status.period_limit}" if status.period_limit else ""
        yield Line(f"sync interval (period): {status.period:,} steps{limit}")
    if status.speedup:
        yield from map(Line, status.speedup.sentences())
    if status.best:
        yield Line(f"best, for export --best and fork --best: {in_words(status.best)}")
    if status.kept_rounds:
        yield Line("kept rounds, for export and fork:")
        rows = [("", str(kept.round), _kept_loss(kept)) for kept in status.kept_rounds]
        yield from map(Line, table(rows))
    yield from map(Line, _ending(status))
    yield Line("")
    if status.learners:
        yield from _table(status.learners, status.unit)
        yield Line("")


def _evaluation(evaluation: Evaluation, now: float) -> str:
    age = shown_seconds(max(now - evaluation.at, 0.0))
    when = f"at round {evaluation.round}" if evaluation.round >= 0 else "before the first round"
    value = shown_value(evaluation.value)
    return f"{evaluation.name} {value} ({evaluation.source} {when}, {age} ago)"


def _kept_loss(kept: KeptRound) -> str:
    if kept.measured is None:
        return ""
    first, last = kept.measured
    if kept.metric == LOSS:
        return f"mean training loss {shown_value(kept.value)} in rounds {first} to {last}"
    return f"{kept.metric} {shown_value(kept.value)} at round {last}"


def _ending(status: Status) -> Iterator[str]:
    if status.progress is not None:
        left = f", about {shown_seconds(status.seconds_left)} left" if status.seconds_left else ""
        yield f"{int(100 * status.progress + 1e-9)}% of total_samples{left}"
    if status.is_cut_short:
        yield "a node has ended the run"
    if request := status.stop or status.passed_stop:
        unit, number = request
        point = f"round {number}" if unit == "round" else _count(number, status)
        outcome = ""
        if status.passed_stop:
            outcome = ", but continued: it was restarted, or a loop ignores session.stopping"
        elif status.stop_reached:
            outcome = ", which it has reached"
        yield f"asked to stop after {point}{outcome}"
    if status.is_finished:
        yield "the run is finished: gradientmail export writes its model"
    elif (status.stopped_early or status.stop_reached) and not expected(status):
        yield (
            "the run has stopped early: gradientmail export writes its model. To continue it, "
            "start its nodes again"
        )


def _options(status: Status) -> Iterator[str]:
    """``sync_every`` if it binds, and the options that differ from the defaults."""
    options = DiLoCo.from_json(status.options)
    usual = DiLoCo.from_json(DiLoCo(options.sync_every, options.fragments).to_json())
    for field in fields(options):
        value = getattr(options, field.name)
        binds = field.name == "sync_every" and shortest_period(options)
        differs = field.name != "automatic" and value != getattr(usual, field.name)
        if binds or differs:
            yield f"{field.name}={value!r}"


def _pace(status: Status, now: float) -> Iterator[str]:
    if status.committed_at is None:
        yield f"round {status.round}"
    else:
        yield f"round {status.round} ({shown_seconds(max(now - status.committed_at, 0.0))} ago)"
    if status.rounds_per_hour is not None:
        yield f"{shown_rate(status.rounds_per_hour)} rounds/h"
    if status.tokens_per_second is not None:
        yield f"{shown_speed(status.tokens_per_second, status.unit)} {speed_unit(status.unit)}"
    if status.samples is not None:
        yield f"{_count(status.samples, status)} so far"
    if status.loss is not None:
        number, earlier = status.losses[len(status.losses) // 4]
        yield f"training loss {status.loss:.4g} ({earlier:.4g} in round {number})"
    shown = {evaluation.name for evaluation in status.evaluations}
    for name, value in status.metrics.items():
        if name not in shown:
            yield f"{name} {value:.4g}"


def _count(samples: int, status: Status) -> str:
    return f"{shown_amount(samples, status.unit)} {status.unit}"


def _table(learners: Sequence[LearnerStatus], unit: str) -> Iterator[Line]:
    absent = [node for node in learners if node.state in ("silent", "unknown", "left")]
    absent.sort(key=lambda node: (_state(node) != "failed", -node.share, node.seen_seconds or 0.0))
    hidden = {node.learner for node in absent[MOST_ABSENT:]}
    shown = [node for node in learners if node.learner not in hidden]
    cells = [_row(node, unit) for node in shown]
    headings = list(cells[0])
    heading, *rows = table([headings, *(list(row.values()) for row in cells)])
    yield Line(heading)
    for node, row in zip(shown, rows, strict=True):
        yield Line(row, COLORS.get(_state(node)))
    if hidden:
        yield Line(f"... and {len(hidden):,} more; --json lists all")
    if any(node.state == "unknown" for node in learners):
        yield Line(
            "some heartbeats have no timestamp: use --watch to see whether the run is advancing"
        )


def _state(node: LearnerStatus) -> str:
    """The node's state or, once it has left, its reason."""
    return node.departure.reason if node.departure and node.state == "left" else node.state


def _row(node: LearnerStatus, unit: str) -> dict[str, str]:
    """The node's cells by their headings."""
    state = _state(node)
    if node.departure and node.departure.detail and state in ("stopped", "preempted"):
        state += f" ({node.departure.detail})"
    speed = node.tokens_per_second
    figures = {
        "rounds": f"{node.share:.0%}",
        "steps merged": "-" if node.merged_share is None else f"{node.merged_share:.0%}",
        "steps/s": "-" if node.steps_per_second is None else f"{node.steps_per_second:.3g}",
    }
    figures.setdefault(speed_unit(unit), "-" if speed is None else shown_speed(speed, unit))
    figures["loss"] = "-" if LOSS not in node.metrics else shown_value(node.metrics[LOSS])
    if is_merger(node.learner):
        figures = dict.fromkeys(figures, "-")
    last_seen = "-" if node.seen_seconds is None else f"{shown_seconds(node.seen_seconds)} ago"
    return {"node": node.learner, "state": state, **figures, "last seen": last_seen}


def _verdict(problems: Sequence[Problem]) -> Iterator[Line]:
    for problem in problems:
        if problem.is_notice:
            yield Line(f"{problem.text}.")
        else:
            yield Line(f"PROBLEM  {problem.text}.", "red")
    if not problems:
        yield Line("nothing is wrong", "green")
