"""``gradientmail delete URL``: removes a run, and nothing else."""

import argparse
import asyncio
import sys
import time
from collections.abc import Callable

from gradientmail.commands.base import (
    FAULTY,
    FINE,
    URL_HELP,
    Subcommands,
    open_exchange,
    progress_line,
    redraw,
    table,
)
from gradientmail.commands.runs.removal import remove_folders, remove_run
from gradientmail.commands.runs.summary import (
    HEADINGS,
    cells_of,
    holds_run,
    read_summary,
)
from gradientmail.errors import GradientMailError
from gradientmail.events.advice import advised
from gradientmail.events.base import shown_learners
from gradientmail.features.admission.liveness import Liveness
from gradientmail.node.records import ExtendedExchange


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "delete",
        help="delete a run",
        description="Delete a run's files, after asking for confirmation. Other files and runs in "
        "subfolders are kept. A run with live nodes is not deleted. If the command is "
        "interrupted, no node can join the remains; run it again to finish.",
    )
    parser.add_argument("url", help=URL_HELP)
    parser.add_argument(
        "-y",
        "--yes",
        action="store_true",
        help="do not ask for confirmation; required without a terminal",
    )
    return parser


async def run(arguments: argparse.Namespace) -> int:
    """Delete the run, if it has no nodes and the user agrees."""
    if not await delete_run(arguments.url, tell=_tell_of_wait, asks=not arguments.yes):
        print("nothing was deleted")
        return FAULTY
    print(f"{arguments.url}: the run is deleted")
    return FINE


async def delete_run(url: str, *, tell: Callable[[str], None], asks: bool = False) -> bool:
    """Delete the run, or raise if it has nodes. ``tell`` hears of a wait for their heartbeats.

    If it ``asks`` on the terminal, it returns whether the user has agreed.
    """
    exchange = await open_exchange(url)
    if not await holds_run(exchange):
        raise GradientMailError(
            f"there is no run in {url}. To see the runs in its subfolders: {advised('list', url)}"
        )
    if asks and not (sys.stdin is not None and sys.stdin.isatty()):
        raise ValueError(
            "cannot ask for confirmation without a terminal: pass --yes to delete the run"
        )
    liveness = Liveness(exchange)
    _refuse(await liveness.watch(tell), url)
    if asks and not await _confirm(exchange, url):
        return False
    _refuse(await liveness.newly_alive(), url)  # one may have joined while the question was open
    with progress_line():
        await remove_run(exchange.mailbox, _show_progress)
    await remove_folders(exchange.mailbox, url)
    return True


def _tell_of_wait(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _refuse(alive: list[str], url: str) -> None:
    if alive:
        raise GradientMailError(
            f"{url} has live nodes: {shown_learners(alive)}. Stop them first, for example with "
            + advised("stop", url)
        )


async def _confirm(exchange: ExtendedExchange, url: str) -> bool:
    """Show the run, and ask."""
    now = time.time()
    cells = cells_of(await read_summary(exchange, now), now)
    print(*table([("run", *HEADINGS), (url, *cells)]), sep="\n", file=sys.stderr)
    print("Permanently delete this run and its model? [y/N] ", end="", file=sys.stderr, flush=True)
    answer = await _typed_line()
    return answer.strip().lower() in ("y", "yes")


async def _typed_line() -> str:
    """Read a line from the terminal. It waits on the event loop, so Ctrl-C ends the command."""
    loop = asyncio.get_running_loop()
    is_typed = asyncio.Event()
    loop.add_reader(sys.stdin, is_typed.set)
    try:
        await is_typed.wait()
    finally:
        loop.remove_reader(sys.stdin)
    return sys.stdin.readline()


def _show_progress(deleted: int, total: int) -> None:
    redraw(f"objects deleted: {deleted:,} of {total:,}")
