"""``gradientmail report URL… -o run.html``: the history of runs, drawn in one file."""

import argparse
import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path

from gradientmail.commands.base import (
    FINE,
    URL_HELP,
    Subcommands,
    find_run,
    local_path,
    open_exchange,
    progress_line,
    table,
    warn,
)
from gradientmail.commands.runs.charts import as_html, comparison_data, run_data
from gradientmail.commands.runs.comparison import Comparison, compare
from gradientmail.commands.runs.history import MOST_RECORDS, History, read_history
from gradientmail.events.advice import advised, option
from gradientmail.events.base import counted


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "report",
        help="plot a run's history, or compare runs, in one HTML file",
        description="Write a self-contained HTML page that plots a run's evaluations, loss, "
        "throughput, node participation, agreement and round times against rounds, samples or "
        "time. It says whether the run is finished, and has a timeline of joins, departures, "
        "aggregators and gaps. With several runs, it plots their losses together "
        "and shows how much faster than the first run each one reached the same loss. "
        f"Runs of more than {MOST_RECORDS:,} rounds are sampled.",
    )
    parser.add_argument("url", help=URL_HELP)
    parser.add_argument(
        "others", nargs="*", default=[], help="more runs, to compare with the first"
    )
    parser.add_argument(
        "--metric",
        metavar="NAME",
        help="the evaluation metric to compare; lower must be better (default: a validation loss "
        "that all runs have, otherwise the training loss)",
    )
    parser.add_argument(
        "-o",
        "--output",
        type=local_path,
        default=Path("run.html"),
        metavar="FILE",
        help="where to write the page (default: run.html)",
    )
    return parser


async def run(arguments: argparse.Namespace) -> int:
    """Write the page."""
    output = arguments.output
    if output.is_dir() or not output.parent.is_dir():
        raise ValueError(f"--output {output} must be a file in a folder that exists")
    page, comparison = await page_of([arguments.url, *arguments.others], arguments.metric)
    if comparison is not None:
        print(f"{comparison.about}:", *table(comparison.table), sep="\n", file=sys.stderr)
    await asyncio.to_thread(output.write_text, page, "utf-8")  # a pipe waits for a reader
    print(f"{output}: open it in a browser", file=sys.stderr)  # the page may be on stdout
    return FINE


async def page_of(urls: Sequence[str], metric: str | None) -> tuple[str, Comparison | None]:
    """Return the page for these runs and, if there are several, their comparison by ``metric``."""
    if metric and len(urls) == 1:
        raise ValueError(f"{option('metric')} compares runs: pass two or more")
    histories = [await _read(url) for url in urls]
    comparison = compare(histories, metric) if len(urls) > 1 else None
    if comparison is not None:
        data = comparison_data(histories, comparison)
    else:
        data = run_data(histories[0])
    notes: list[str] = []
    for history in histories:
        notes += history.sampling_notes()
        if history.lost:
            lost = counted(history.lost, "record")
            damage = f"{lost} missing or damaged: run {advised('verify', history.url)}"
            notes.append(damage)
            warn(damage)
    data["notes"] = notes
    return as_html(data), comparison


async def _read(url: str) -> History:
    exchange = await open_exchange(url)
    found = await find_run(exchange, url)
    with progress_line():
        return await read_history(exchange, found, url)
