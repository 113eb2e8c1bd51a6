"""``gradientmail run URL -- COMMAND``: starts a training command as a node."""

import argparse
import asyncio
import inspect
import logging
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from gradientmail import backend as backends
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.commands.base import (
    URL_HELP,
    Subcommands,
    amount,
    customer_key,
    option_value,
    run_option,
)
from gradientmail.commands.runs.records import newest_round
from gradientmail.core.syncer.run_discovery import find_manifest
from gradientmail.errors import GradientMailError
from gradientmail.events.reporting import STORY
from gradientmail.features.job.keys import STOPS
from gradientmail.features.job.stop_requests import StopRequests
from gradientmail.features.sharding.loaders import checked_deal
from gradientmail.integrations.common.sweep import is_sweep_unfinished
from gradientmail.mailbox.description import check_new_run, description_of
from gradientmail.mailbox.urls import open_with_key, path_of, with_few_retries
from gradientmail.node.failed_attempt import may_be_failed_attempt
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run import matching_run, read_run
from gradientmail.node.settings import ExtendedSettings
from gradientmail.session.lateness import is_unfinished
from gradientmail.session.session import Session

SESSION_DEFAULTS = {
    name: keyword.default
    for name, keyword in inspect.signature(Session).parameters.items()
    if keyword.kind is keyword.KEYWORD_ONLY
}
NODE_OPTIONS = sorted(
    SESSION_DEFAULTS.keys()
    - {"algorithm", "buffers", "callbacks", "group", "learner_id", "stop_on"}
    - {"config", "restart", "changes"}
    - {"optimizer", "scheduler", "ema", "ema_decay", "manual_lr"}
)
"""The keywords of ``Session`` that ``--set`` takes. The others come from flags or the trainer."""
SWITCHES = {
    "restart": False,
    "sweep": False,
    "deal": True,
    "resume": True,
    "model_files": True,
    "manage_outputs": True,
}
"""Flags that have an argument of the same name, with their defaults."""
BACKENDS = [name for name in backends.__all__ if name.removesuffix("Backend") not in ("", name)]


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "run",
        help="start a training command as a node of a run",
        usage="%(prog)s url [options] -- command ...",
        description="Run a training command as a node. If its script has a session or a "
        "callback, the address and the flags reach that. Otherwise its transformers, TRL, "
        "Lightning or mlx-lm trainer joins the run, and the nodes split the steps that it would "
        "take alone. The exit status is the command's. On SIGTERM a trainer saves a checkpoint, "
        "and the node uploads its steps and exits with status 143. After gradientmail stop it "
        "does the same, and exits with status 4.",
    )
    parser.add_argument("url", help=URL_HELP)
    parser.add_argument(
        "command", nargs=argparse.PARSER, help="the program and its arguments, after --"
    )
    parser.add_argument(
        "--node",
        metavar="NAME",
        help="this node's name; reuse it after a restart (default: the id of a Slurm "
        "array's task, or else a new name at each start)",
    )
    parser.add_argument(
        "--sweep",
        action="store_true",
        help="the command trains several times: give each training a run of its own below the "
        "address, named trial-0, trial-1, and so on",
    )
    parser.add_argument(
        "--restart",
        action="store_true",
        help="this node may find its job finished: it then loads the final model instead of "
        "failing",
    )
    parser.add_argument(
        "--change",
        action="append",
        default=[],
        metavar="SETTING",
        help="change the run's job on purpose: a setting such as learning_rate, or code, data or "
        "frozen; may be repeated",
    )
    parser.add_argument(
        "--retries",
        type=_retries,
        default=0,
        metavar="N",
        help="start the command again up to N times if it fails, after 5 to 60 s; never after a "
        "refusal, a stop, or a signal to end",
    )
    length = parser.add_mutually_exclusive_group()
    length.add_argument(
        "--total-samples",
        type=amount,
        metavar="N",
        help="the run's length in examples, summed over all nodes, such as 200k (default: the "
        "trainer's own length)",
    )
    length.add_argument(
        "--total-tokens",
        type=amount,
        metavar="N",
        help="the run's length in labelled tokens; a batch without labels counts its examples",
    )
    parser.add_argument(
        "--set",
        type=_option,
        action="extend",
        nargs="+",
        default=[],
        metavar="NAME=VALUE",
        help="options of DiLoCo.auto or Session, such as sync_every=200 merge=WeightedMean "
        "poll_interval=5 billed=false",
    )
    parser.add_argument(
        "--fine-tuning",
        action=argparse.BooleanOptionalAction,
        help="whether a new run fine-tunes a pretrained model, which decides how it merges; "
        "default: detected from the initial weights",
    )
    parser.add_argument(
        "--rate-factor",
        type=_rate_factor,
        metavar="FACTOR",
        help="how a new run makes up for splitting the steps: a learning-rate multiplier (1 "
        "changes nothing), sqrt for the square root of the number of contributing nodes, or "
        "measured (default: usually sqrt when fine-tuning, otherwise measured)",
    )
    dealing = parser.add_mutually_exclusive_group()
    dealing.add_argument(
        "--deal",
        default=True,
        metavar="NAME",
        help="shard the data with the nodes that pass the same name (default: detect identical "
        "data automatically)",
    )
    dealing.add_argument(
        "--no-deal",
        dest="deal",
        action="store_false",
        help="disable data sharding: this node reads all of its data",
    )
    parser.add_argument(
        "--no-resume",
        dest="resume",
        action="store_false",
        help="do not resume from this node's checkpoints, unless the command itself asks to",
    )
    parser.add_argument(
        "--no-model-files",
        dest="model_files",
        action="store_false",
        help="do not store the model's configuration and tokenizer in the run",
    )
    parser.add_argument(
        "--no-manage-outputs",
        dest="manage_outputs",
        action="store_false",
        help="let this node log and push to the Hub as if it trained alone",
    )
    parser.add_argument(
        "--buffers",
        choices=("local", "average"),
        help="leave buffers on each node, or average all of them. By default, norm statistics are "
        "averaged, and other buffers that training changes are copied from one node",
    )
    parser.add_argument(
        "--stop-timeout",
        type=float,
        metavar="SECONDS",
        help="time limit for leaving the run after SIGTERM (default: 25 s after the checkpoint is "
        "saved)",
    )
    parser.add_argument(
        "--allow-alone",
        action="store_true",
        help="do not end a command that takes optimizer steps for 30 s without having imported a "
        "trainer or GradientMail",
    )
    output = parser.add_mutually_exclusive_group()
    output.add_argument(
        "-v",
        "--verbose",
        action="count",
        default=0,
        help="print more detail; -vv also prints every round",
    )
    output.add_argument("-q", "--quiet", action="store_true", help="print only warnings")
    return parser


def _option(text: str) -> tuple[str, object]:
    """The name and the value of an option of ``Session`` or ``DiLoCo``, from ``NAME=VALUE``."""
    name, equals, value = text.partition("=")
    if equals and name in NODE_OPTIONS:
        return name, option_value(value)
    try:
        return run_option(text)
    except argparse.ArgumentTypeError as error:
        raise argparse.ArgumentTypeError(f"{error}, {', '.join(NODE_OPTIONS)}") from None


def _retries(text: str) -> int:
    return 0 if text == "0" else amount(text)


def _rate_factor(text: str) -> object:
    _, value = run_option(f"rate_factor={text}")
    return 1 if value in (None, "off") else value


async def run(arguments: argparse.Namespace) -> int:
    """Check all that needs no model, then run the command."""
    from gradientmail.integrations.launch.supervisor import (
        supervise,  # ``--help`` must work without POSIX
    )

    command = _checked_command(arguments.command)
    flags = _flags(arguments)
    exchange = await _checked_mailbox(arguments.url, flags["algorithm"], is_sweep=arguments.sweep)
    if await (is_sweep_unfinished if arguments.sweep else is_unfinished)(exchange):
        flags["unfinished"] = flags["mailbox"], arguments.sweep
    earlier_stops = await _passed_stops(exchange) if arguments.retries else set()

    async def was_stopped() -> bool:
        with suppress(GradientMailError, OSError):  # the node waits for the store, or reports it
            return bool(await _passed_stops(exchange) - earlier_stops)
        return False

    return await supervise(
        command,
        flags,
        allow_alone=arguments.allow_alone,
        retries=arguments.retries,
        was_stopped=was_stopped,
    )


def _checked_command(words: list[str]) -> list[str]:
    command = words[1:] if words[0] == "--" else words
    if shutil.which(command[0]) is None:
        raise ValueError(
            f"cannot find the program {command[0]!r}. Write the mailbox's address first, then --, "
            "and then the program with its arguments"
        )
    return command


def _flags(arguments: argparse.Namespace) -> dict[str, Any]:
    """Check the flags, and return those that were given, as ``Launch`` takes them."""
    options = {name: value for name, value in arguments.set if name not in NODE_OPTIONS}
    if "total_samples" in options:
        raise ValueError("give the run's length as --total-samples or --total-tokens")
    length = arguments.total_samples or arguments.total_tokens
    if length:
        options["total_samples"] = length
    if arguments.fine_tuning is not None:
        options["fine_tuning"] = arguments.fine_tuning
    if arguments.rate_factor is not None:
        options["rate_factor"] = arguments.rate_factor
    folder = path_of(arguments.url)
    flags = {
        # The command may change its working directory.
        "mailbox": arguments.url if folder is None else str(Path(folder).absolute()),
        "algorithm": DiLoCo.auto(**options),
        "level": _level(arguments),
        **_node_options(arguments),
    }
    if length:
        flags["count"] = "samples" if arguments.total_samples else "auto"
    if arguments.change:
        flags["changes"] = arguments.change
    checked_deal(arguments.deal)
    switches = {name: getattr(arguments, name) for name in SWITCHES}
    return flags | {name: value for name, value in switches.items() if value != SWITCHES[name]}


def _node_options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Check the keywords of ``Session`` as it would. Only the trainer's process makes a backend."""
    options: dict[str, Any] = {
        "learner_id": arguments.node,
        "buffers": arguments.buffers,
        "stop_timeout": arguments.stop_timeout,
    }
    options = {name: value for name, value in options.items() if value is not None}
    options |= {name: value for name, value in arguments.set if name in NODE_OPTIONS}
    if options.get("backend") not in (None, *BACKENDS):
        raise ValueError(f"backend must be one of {', '.join(BACKENDS)}")
    ExtendedSettings.from_arguments(SESSION_DEFAULTS | options | {"backend": None})
    return options


def _level(arguments: argparse.Namespace) -> int:
    """The lowest level of the lines that the node prints."""
    if arguments.quiet:
        return logging.WARNING
    return {0: STORY, 1: logging.INFO}.get(arguments.verbose, logging.DEBUG)


async def _checked_mailbox(url: str, algorithm: DiLoCo, *, is_sweep: bool) -> ExtendedExchange:
    """Open the store. Raise if it cannot be reached, or holds a run with other options."""
    store = await asyncio.to_thread(open_with_key, url, customer_key())
    if description_of(store).kind == "memory":
        raise ValueError("no other node can reach memory://: pass a folder or a bucket")
    exchange = ExtendedExchange(with_few_retries(store))
    manifest = await find_manifest(exchange)
    if manifest is None and not is_sweep:
        await check_new_run(store)
    if manifest is not None and not await may_be_failed_attempt(exchange, manifest):
        existing = read_run(manifest)
        matching_run(manifest, existing.schema, algorithm, existing.averaged)
    return exchange


async def _passed_stops(exchange: ExtendedExchange) -> set[str]:
    """Return the requests of ``gradientmail stop`` that a node would ignore if it joined now."""
    manifest = await exchange.manifest()
    if manifest is None:
        return set()
    newest = await newest_round(exchange, read_run(manifest))
    last = await exchange.round(newest) if newest >= 0 else None
    keys = await exchange.keys(STOPS)
    requests = StopRequests(in_flight=0)
    requests.observe(keys, last)
    return set(keys) if last is not None and requests.is_passed(last) else set()
