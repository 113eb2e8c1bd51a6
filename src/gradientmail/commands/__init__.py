"""The command ``gradientmail``, also ``python -m gradientmail``.

A subcommand is one module in ``COMMANDS`` with two functions. ``add_to(subcommands)`` adds its
parser and returns it. ``async run(arguments)`` does the work and returns the exit status. The
folders ``runs``, ``models``, ``stores`` and ``devices`` hold the larger parts, and print nothing.
``functions`` has the commands that are also functions of the package.

``ValueError`` and ``TypeError`` mean a wrong command line; ``GradientMailError`` and ``OSError``
mean a fault of the store or the run. Each is printed as one line, without a traceback.
"""

import argparse
import asyncio
import io
import os
import sys
from collections.abc import Sequence

import gradientmail
from gradientmail.commands import (
    delete,
    doctor,
    export,
    fork,
    listing,
    merge,
    report,
    run,
    status,
    stop,
    verify,
)
from gradientmail.commands.base import FAULTY, INTERRUPTED, MISUSED, UNREACHED, UNREAD
from gradientmail.errors import GradientMailError, MailboxUnavailable
from gradientmail.events.spelling import in_command
from gradientmail.utils.lanes import Lanes
from gradientmail.utils.systems import require_posix

COMMANDS = (run, doctor, listing, status, report, export, fork, merge, stop, delete, verify)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the subcommand in ``argv`` (default: the command line); return its exit status."""
    sys.stdout = sys.stdout or io.StringIO()  # None if the process was started with it closed
    sys.stderr = sys.stderr or io.StringIO()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # for names outside the locale
    try:
        try:
            return _run(_parser().parse_args(argv))
        finally:
            _flush()
    except BrokenPipeError:
        return UNREAD
    except (ValueError, TypeError) as error:
        return _say(error, MISUSED)
    except MailboxUnavailable as error:
        return _say(f"{error}; {UNREACHED}", FAULTY)
    except GradientMailError as error:
        return _say(error, FAULTY)
    except OSError as error:
        return _say(f"{error.filename}: {error.strerror}" if error.filename else error, FAULTY)
    except KeyboardInterrupt:
        return _say("stopped", INTERRUPTED)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="gradientmail",
        description="Launch, monitor and manage GradientMail runs, and check the storage that "
        "they use.",
    )
    version = f"gradientmail {gradientmail.__version__}"
    parser.add_argument(
        "--version", action="version", version=version, default=None, help="print the version"
    )
    subcommands = parser.add_subparsers(title="commands", required=True, metavar="COMMAND")
    for command in COMMANDS:
        command.add_to(subcommands).set_defaults(run=command.run)
    return parser


def _run(arguments: argparse.Namespace) -> int:
    """Like ``asyncio.run``, but Ctrl-C ends the process even while a call hangs in a mount."""
    require_posix()
    with in_command(), asyncio.Runner() as runner:
        loop = runner.get_loop()
        loop.set_default_executor(Lanes(16, "gradientmail-command"))  # daemon threads

        def wake() -> None:
            # A signal that the system gives to another thread does not wake the event loop.
            loop.call_later(0.2, wake)

        wake()
        return runner.run(arguments.run(arguments))


def _flush() -> None:
    """Flush the output. If that fails, it must not fail again at exit and change the status."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise


def _say(error: object, status: int) -> int:
    print(f"gradientmail: {error}", file=sys.stderr)
    return status
