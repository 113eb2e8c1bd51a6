"""``gradientmail merge URL``: a dedicated aggregator, which merges rounds and trains nothing."""

import argparse
import asyncio
import logging

from gradientmail import backend as backends
from gradientmail.commands.base import (
    FINE,
    URL_HELP,
    Subcommands,
    amount,
    cancelled_by_signals,
    customer_key,
)
from gradientmail.events import log_events
from gradientmail.events.reporting import EventEmitter, logger
from gradientmail.features.scratch.machine import cores
from gradientmail.mailbox.urls import open_with_key
from gradientmail.node.dedicated_aggregator import merge


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "merge",
        help="act as a run's dedicated aggregator, without training",
        description="Merge a run's rounds until Ctrl-C or SIGTERM, so that the training nodes do "
        "not have to upload commits. Start it on a small machine near the bucket, "
        "before or during the run. It needs no framework, only the extra for the run's "
        "store. If it dies, a training node takes over.",
    )
    parser.add_argument("url", help=URL_HELP)
    parser.add_argument(
        "--threads",
        type=amount,
        help="number of threads for merging (default: one per available core)",
    )
    parser.add_argument(
        "--billed",
        choices=("yes", "no"),
        help="whether the store charges for traffic (default: detected, as in Session)",
    )
    parser.add_argument(
        "--max-requests-per-minute",
        type=amount,
        metavar="N",
        help="the request limit; use the same value as the nodes",
    )
    return parser


async def run(arguments: argparse.Namespace) -> int:
    """Log to standard error. A signal ends the command after the commit under way."""
    store = await asyncio.to_thread(open_with_key, arguments.url, customer_key())
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    logger.setLevel(logging.INFO)
    logger.info("looking for the run in %s", arguments.url)
    threads = arguments.threads or cores()
    billed = {"yes": True, "no": False}.get(arguments.billed)
    with cancelled_by_signals():
        await merge(
            store,
            backends.NumpyBackend(),
            EventEmitter((log_events,)),
            threads,
            billed=billed,
            max_requests_per_minute=arguments.max_requests_per_minute,
        )
    return FINE
