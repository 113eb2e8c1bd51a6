"""``gradientmail list URL``: the runs below a folder or a prefix."""

import argparse
import asyncio
import json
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
from gradientmail.commands.runs.search import find_runs
from gradientmail.commands.runs.summary import HEADINGS, cells_of
from gradientmail.mailbox.browsing import open_to_browse, url_below
from gradientmail.verification.reading import AT_ONCE


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "list",
        help="list the runs in a folder or bucket",
        description="List the runs under a folder, a prefix or a whole bucket, with their state, "
        "progress and estimated size. Hidden folders and symbolic links are skipped.",
    )
    parser.add_argument(
        "url",
        nargs="?",
        default=".",
        help="the folder, s3://bucket or other address to search (default: the current folder)",
    )
    parser.add_argument("--json", action="store_true", help="print a JSON list")
    return parser


async def run(arguments: argparse.Namespace) -> int:
    """Print a line for each run."""
    url = arguments.url
    store = await asyncio.to_thread(
        open_to_browse, url, at_once=AT_ONCE, customer_key=customer_key()
    )
    now = time.time()
    with progress_line():
        found = await find_runs(store, now, _show_progress)
    for folder, error in sorted(found.refused.items()):
        warn(f"skipping {url_below(url, folder)}: {error}")
    runs = {url_below(url, folder): found.runs[folder] for folder in sorted(found.runs)}
    if arguments.json:
        print(json.dumps([{"url": place, **asdict(summary)} for place, summary in runs.items()]))
    elif runs:
        rows = [(place, *cells_of(summary, now)) for place, summary in runs.items()]
        print(*table([("run", *HEADINGS), *rows]), sep="\n")
    else:
        print(f"there is no run below {url}")
    return FINE


def _show_progress(searched: int) -> None:
    if searched % 100 == 0:
        redraw(f"folders searched: {searched:,}")
