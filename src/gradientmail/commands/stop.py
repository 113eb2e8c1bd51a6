"""``gradientmail stop URL``: all learners end their training at the same round."""

import argparse

from gradientmail.commands.base import FINE, Subcommands, amount, complete, open_run, whole_number
from gradientmail.operations.stop import cancel, caution_of_cancelling, stop


def add_to(subcommands: Subcommands) -> None:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "stop",
        help="have all learners of a run end at one round",
        description="Ask all learners to end at the same round. session.stopping turns true there, "
        "and the training loop should leave then. A run that is started again goes on.",
    )
    parser.add_argument("url", help="s3://bucket/prefix, file:///folder, or the path of a folder")
    when = parser.add_mutually_exclusive_group()
    when.add_argument("--at-round", type=whole_number, metavar="N", help="after this round")
    when.add_argument(
        "--at-tokens",
        type=amount,
        metavar="N",
        help="after this many samples in total over all learners, counting the samples passed to "
        "session.step",
    )
    when.add_argument("--cancel", action="store_true", help="take the request back")
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Write or remove the stop request, and return the exit status."""
    exchange, opened = open_run(arguments.url)
    if arguments.cancel:
        caution = complete(caution_of_cancelling(exchange, opened))
        found = complete(cancel(exchange))
        print(f"the request is withdrawn{caution}" if found else "nobody has asked the run to stop")
        return FINE
    request = stop(exchange, opened, at_round=arguments.at_round, at_samples=arguments.at_tokens)
    print(complete(request))
    return FINE
