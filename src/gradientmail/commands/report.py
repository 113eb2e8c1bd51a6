"""``gradientmail report URL -o run.html``: the history of a run, drawn in one file."""

import argparse
import sys
from pathlib import Path
from uuid import uuid4

from gradientmail.commands.base import (
    FINE,
    Progress,
    Subcommands,
    check_writable,
    complete,
    local_path,
    open_run,
)
from gradientmail.operations.report import read_report
from gradientmail.operations.target_folder import put_in_place


def add_to(subcommands: Subcommands) -> None:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "report",
        help="draw the history of a run in one HTML file",
        description="Read every round of a run and write a page that draws loss, speed, who was in "
        "which round, agreement, times and traffic. It needs no network.",
    )
    parser.add_argument("url", help="s3://bucket/prefix, file:///folder, or the path of a folder")
    parser.add_argument("-o", "--output", type=local_path, default=Path("run.html"), metavar="FILE")
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Write the page and return the exit status."""
    exchange, opened = open_run(arguments.url)
    if arguments.output.is_dir() or not arguments.output.parent.is_dir():
        raise ValueError(f"--output {arguments.output} must be a file in a folder that exists")
    is_stream = arguments.output.exists() and not arguments.output.is_file()
    is_stream |= str(arguments.output).startswith(("/dev/std", "/dev/fd/"))
    target = arguments.output.resolve()
    if not is_stream:
        check_writable(target.parent)
    warnings: list[str] = []
    with Progress(sys.stderr) as progress:
        page = complete(
            read_report(exchange, opened, arguments.url, progress.show, warnings.append)
        )
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if is_stream:  # a pipe or a device, which must not be replaced
        with arguments.output.open("a", encoding="utf-8") as stream:
            stream.write(page)
        return FINE
    partial = target.with_name(f".gradientmail-report-{uuid4().hex}")
    try:
        partial.write_text(page, encoding="utf-8")
        put_in_place(partial, target)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(arguments.output)) from error
    finally:
        partial.unlink(missing_ok=True)
    print(f"{arguments.output}: open it in a browser")
    return FINE
