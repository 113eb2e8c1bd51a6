"""``gradientmail list URL``: the runs below a folder or a prefix."""

import argparse
import asyncio
import json
import re
import time
from dataclasses import asdict

from gradientmail.commands.base import (
    FINE,
    Subcommands,
    customer_key,
    progress_line,
    redraw,
    table,
    warn,
)
from gradientmail.commands.runs import trials
from gradientmail.commands.runs.search import find_runs
from gradientmail.commands.runs.summary import HEADINGS, Summary, cells_of
from gradientmail.mailbox.browsing import open_to_browse, url_below
from gradientmail.verification.reading import AT_ONCE


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "list",
        help="list the runs in a folder or bucket",
        description="List the runs under a folder, a prefix or a whole bucket, with their state, "
        "progress, estimated size and best metric, and the settings in which they differ. "
        "Hidden folders and symbolic links are skipped.",
    )
    parser.add_argument(
        "url",
        nargs="?",
        default=".",
        help="the folder, s3://bucket or other address to search (default: the current folder)",
    )
    parser.add_argument(
        "--sort", action="store_true", help="sort by the best metric, with the best run first"
    )
    parser.add_argument("--json", action="store_true", help="print a JSON list")
    return parser


async def run(arguments: argparse.Namespace) -> int:
    """Print a line for each run."""
    runs = await list_runs(arguments.url, sort=arguments.sort)
    if arguments.json:
        print(json.dumps([{"url": place, **asdict(summary)} for place, summary in runs.items()]))
    elif runs:
        print(*table_of(runs, time.time()), sep="\n")
    else:
        print(f"there is no run below {arguments.url}")
    return FINE


async def list_runs(url: str, *, sort: bool) -> dict[str, Summary]:
    """Return the runs by their addresses: in their order, or with ``sort`` the best first."""
    store = await asyncio.to_thread(
        open_to_browse, url, at_once=AT_ONCE, customer_key=customer_key()
    )
    with progress_line():
        found = await find_runs(store, time.time(), _show_progress)
    for folder, error in sorted(found.refused.items()):
        warn(f"skipping {url_below(url, folder)}: {error}")
    folders = sorted(found.runs, key=_with_numbers_in_order)
    if sort:
        folders.sort(key=lambda folder: trials.rank(found.runs[folder].best))
    return {url_below(url, folder): found.runs[folder] for folder in folders}


def table_of(runs: dict[str, Summary], now: float) -> list[str]:
    """The lines of the table. It has a column for metrics or settings only if a run has."""
    differing = trials.differing({place: summary.settings for place, summary in runs.items()})
    optional = {
        "best": {place: str(summary.best or "") for place, summary in runs.items()},
        "differs in": {place: trials.in_words(differing[place]) for place in runs},
    }
    columns = {name: cells for name, cells in optional.items() if any(cells.values())}
    rows = (
        (place, *cells_of(summary, now), *(cells[place] or "-" for cells in columns.values()))
        for place, summary in runs.items()
    )
    return table([("run", *HEADINGS, *columns), *rows])


def _with_numbers_in_order(name: str) -> str:
    return re.sub(r"\d+", lambda number: number[0].zfill(20), name)


def _show_progress(searched: int) -> None:
    if searched % 100 == 0:
        redraw(f"folders searched: {searched:,}")
