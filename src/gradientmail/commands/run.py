"""``gradientmail run URL -- COMMAND``: an unchanged training command becomes a node."""

import argparse
import asyncio
import shutil
from pathlib import Path
from typing import Any

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.commands.base import (
    URL_HELP,
    Subcommands,
    amount,
    customer_key,
    open_exchange,
    run_option,
)
from gradientmail.data.loaders import checked_deal
from gradientmail.exchange.layout import check_learner_id
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.urls import open_with_key, path_of
from gradientmail.run import matching_run, read_run
from gradientmail.runtime.checks import seconds_of
from gradientmail.syncer.joining import find_manifest


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "run",
        help="start a training command as a node of a run",
        usage="%(prog)s url [options] -- command ...",
        description="Start an unchanged command, whose trainer of transformers, TRL or Lightning "
        "joins the run, or creates it. The nodes share the data, and the steps that the first "
        "node's trainer would make alone. The exit status is the command's. After SIGTERM the node "
        "saves a checkpoint and publishes its steps, and the status is 143.",
    )
    parser.add_argument("url", help=URL_HELP)
    parser.add_argument(
        "command", nargs=argparse.PARSER, help="the program and its arguments, after --"
    )
    parser.add_argument(
        "--node",
        metavar="NAME",
        help="this node's learner_id; keep it over restarts. Default: a new one at each start",
    )
    length = parser.add_mutually_exclusive_group()
    length.add_argument(
        "--total-samples",
        type=amount,
        metavar="N",
        help="the run's length in examples of all nodes, as in 200k; default: the trainer's",
    )
    length.add_argument(
        "--total-tokens",
        type=amount,
        metavar="N",
        help="the run's length in labelled tokens; batches without them count their examples",
    )
    parser.add_argument(
        "--set",
        type=run_option,
        action="extend",
        nargs="+",
        default=[],
        metavar="NAME=VALUE",
        help="options of the run, as for DiLoCo.auto: sync_every=200 merge=WeightedMean",
    )
    parser.add_argument(
        "--rate-factor",
        type=_rate_factor,
        metavar="FACTOR",
        help="multiplies the learning rate of a new run: a number, 1 for none, or sqrt for the "
        "square root of the contributing nodes; default: sqrt in a fine-tuning",
    )
    dealing = parser.add_mutually_exclusive_group()
    dealing.add_argument(
        "--deal",
        default=True,
        metavar="NAME",
        help="share the data with the nodes that name it alike; default: recognize the same data",
    )
    dealing.add_argument(
        "--no-deal", dest="deal", action="store_false", help="read all of this node's data"
    )
    parser.add_argument(
        "--buffers",
        choices=("local", "average"),
        default="local",
        help="whether buffers such as batch norm's stay local (the default) or are exchanged",
    )
    parser.add_argument(
        "--stop-timeout",
        type=float,
        metavar="SECONDS",
        help="leave the run within this time after SIGTERM; default: 25 s after the checkpoint",
    )
    return parser


def _rate_factor(text: str) -> object:
    _, value = run_option(f"rate_factor={text}")
    return 1 if value in (None, "off") else value


async def run(arguments: argparse.Namespace) -> int:
    """Check all that needs no model, then run the command."""
    from gradientmail.launch.supervisor import supervise  # ``--help`` must work without POSIX

    command = _checked_command(arguments.command)
    callback_arguments = _callback_arguments(arguments)
    await _check_mailbox(arguments.url, callback_arguments["algorithm"])
    return await supervise(command, callback_arguments)


def _checked_command(words: list[str]) -> list[str]:
    command = words[1:] if words[0] == "--" else words
    if shutil.which(command[0]) is None:
        raise ValueError(
            f"there is no program {command[0]!r}. Write: gradientmail run URL -- PROGRAM ARGUMENTS"
        )
    return command


def _callback_arguments(arguments: argparse.Namespace) -> dict[str, Any]:
    """Check the flags, and turn them into keyword arguments of ``GradientMailCallback``."""
    if arguments.node is not None:
        check_learner_id(arguments.node)
    if arguments.stop_timeout is not None:
        seconds_of("--stop-timeout", arguments.stop_timeout)
    options = dict(arguments.set)
    if "total_samples" in options:
        raise ValueError("give the run's length as --total-samples or --total-tokens")
    length = arguments.total_samples or arguments.total_tokens
    if length:
        options["total_samples"] = length
    if arguments.rate_factor is not None:
        options["rate_factor"] = arguments.rate_factor
    folder = path_of(arguments.url)
    return {
        # The command may change its working directory.
        "mailbox": arguments.url if folder is None else str(Path(folder).absolute()),
        "algorithm": DiLoCo.auto(**options),
        "total_samples": None if length else "trainer",
        "count": "samples" if arguments.total_samples else "auto",
        "deal": checked_deal(arguments.deal),
        "learner_id": arguments.node,
        "buffers": arguments.buffers,
        "stop_timeout": arguments.stop_timeout,
    }


async def _check_mailbox(url: str, algorithm: DiLoCo) -> None:
    """Raise if the store cannot be reached, or holds a run with other options."""
    store = await asyncio.to_thread(open_with_key, url, customer_key())
    if isinstance(store, MemoryMailbox):
        raise ValueError("no other node can reach memory://: pass a folder or a bucket")  # noqa: TRY004
    manifest = await find_manifest(await open_exchange(url))
    if manifest is not None:
        existing = read_run(manifest)
        matching_run(manifest, existing.schema, algorithm, existing.averaged)
