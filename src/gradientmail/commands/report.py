"""``gradientmail report URL -o run.html``: the history of a run, drawn in one file."""

import argparse
import asyncio
import sys
from functools import partial
from pathlib import Path

from gradientmail.commands.base import (
    FINE,
    URL_HELP,
    Subcommands,
    find_run,
    local_path,
    open_exchange,
    progress_line,
    show_progress,
    warn,
)
from gradientmail.commands.runs.charts import as_html, columns
from gradientmail.events.base import counted
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import RoundRecord
from gradientmail.verification.reading import each, sound_round, with_unlisted


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "report",
        help="draw the history of a run in one HTML file",
        description="Read every round of a run and write a page that draws loss, speed, who was in "
        "which round, agreement, times and traffic, against rounds, samples or time. The page "
        "needs no network.",
    )
    parser.add_argument("url", help=URL_HELP)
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
    exchange, output = await open_exchange(arguments.url), arguments.output
    found = await find_run(exchange, arguments.url)
    if output.is_dir() or not output.parent.is_dir():
        raise ValueError(f"--output {output} must be a file in a folder that exists")
    with progress_line():
        records, lost = await read_history(exchange)
    data = columns(found, records, arguments.url)
    if lost:
        damage = f"{counted(lost, 'record')} missing or damaged: run gradientmail verify"
        data["about"] = f"{data['about']}. {damage}"
        warn(damage)
    await asyncio.to_thread(output.write_text, as_html(data), "utf-8")  # a pipe waits for a reader
    print(f"{output}: open it in a browser", file=sys.stderr)  # the page may be on stdout
    return FINE


async def read_history(exchange: Exchange) -> tuple[list[RoundRecord], int]:
    """All readable records in order, and the number of those that are missing or damaged."""
    numbers = await exchange.rounds_from(0)
    numbers = await with_unlisted(exchange, numbers, 0, max(numbers, default=-1))
    records: list[RoundRecord] = []
    async for _, record in each(numbers, partial(sound_round, exchange)):
        if record is not None:
            records.append(record)
            show_progress("records", len(records), len(numbers))
    return records, max(len(numbers), records[-1].round + 1 if records else 0) - len(records)
