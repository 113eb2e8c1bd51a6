"""``gradientmail export URL OUT``: the model of a run as safetensors files."""

import argparse
import sys

from gradientmail.commands.base import (
    FINE,
    Subcommands,
    check_writable,
    complete,
    local_path,
    open_run,
    whole_number,
)
from gradientmail.commands.signals import unwinding_on_signals
from gradientmail.events.base import counted
from gradientmail.operations.export import export


def add_to(subcommands: Subcommands) -> None:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "export",
        help="write the model of a run into files",
        description="Write the newest committed parameters as safetensors, with the model's own "
        "names, shapes and dtypes. No framework is needed, and one fragment at a time is held in "
        "memory. Whole files are written, or none.",
    )
    parser.add_argument("url", help="s3://bucket/prefix, file:///folder, or the path of a folder")
    parser.add_argument("out", type=local_path, help="a file NAME.safetensors, or a folder")
    parser.add_argument(
        "--round", type=whole_number, metavar="N", help="as of this round, while it is kept"
    )
    parser.add_argument(
        "--like",
        type=local_path,
        metavar="FOLDER",
        help="the model that the run began with, as save_pretrained writes it: its untrained "
        "tensors and its other files, such as configuration and tokenizer, are copied, so that "
        "from_pretrained loads OUT",
    )
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Write the files, print a summary, and return the exit status."""
    exchange, opened = open_run(arguments.url)
    if arguments.out.is_dir():
        check_writable(arguments.out)
    else:
        check_writable(arguments.out.parent)
    with unwinding_on_signals():
        found = complete(
            export(exchange, opened, arguments.out, number=arguments.round, like=arguments.like)
        )
    others = f", {found.taken_over} of them from {arguments.like}" if found.taken_over else ""
    when = f"as of round {found.round}" if found.round >= 0 else "from before the first round"
    print(f"{arguments.out}: {counted(found.tensors, 'tensor')} {when}{others}")
    configurations = ("config.json", "adapter_config.json")
    if arguments.out.is_dir() and not any((arguments.out / x).exists() for x in configurations):
        source = (
            "--like MODEL_FOLDER copies" if arguments.like is None else f"{arguments.like} lacks"
        )
        print(f"if you use from_pretrained, it also needs the configuration, which {source}")
        if arguments.like is not None:
            print(f"any other files of {arguments.like} are copied too: check before you share")
    for warning in found.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    return FINE
