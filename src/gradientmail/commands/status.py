"""``gradientmail status URL``: who trains in a run, how fast, how well, and what is wrong."""

import argparse
import json
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import asdict, fields
from datetime import datetime
from importlib.util import find_spec

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.commands.base import (
    FAULTY,
    FINE,
    Subcommands,
    complete,
    no_run,
    open_store,
    table,
)
from gradientmail.errors import MailboxRefused, MailboxUnavailable, ProtocolError
from gradientmail.events.base import counted, shown_rate
from gradientmail.exchange.exchange import Exchange
from gradientmail.operations.diagnosis import is_notice, problems, shown_seconds
from gradientmail.operations.status import MOST_BEATS, LearnerStatus, Status, read_status
from gradientmail.verification.reading import reading_exchange

CLEAR = "\x1b[H\x1b[J"
"""The escape sequence that moves the cursor to the top of a terminal and clears it."""
STYLES = {"^PROBLEM|  silent ": "bold red", "  late ": "yellow", "  live |^nothing is .*": "green"}
"""The styles of the output under ``--watch``, by the regular expression that they apply to."""
WATCH_SECONDS = 10.0
"""The default interval of ``--watch``, in seconds."""
MOST_ABSENT = 20
"""The table shows at most this many learners that are silent, unknown or have left."""


def add_to(subcommands: Subcommands) -> None:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "status",
        help="show who trains in a run, how fast, and what is wrong",
        description=(
            "Read the newest records of a run and show its learners, its pace and loss, and what "
            "is wrong. It takes about forty requests, however long the run is. Exit status: 0 if "
            "nothing is wrong, 2 for a wrong command line, and 1 if something is wrong, no run is "
            "there, or all learners have left without a gradientmail stop."
        ),
    )
    url = parser.add_argument(
        "url", help="s3://bucket/prefix, file:///folder, or the path of a folder"
    )
    url.required = False  # in ``status --watch URL``, argparse gives the URL to ``--watch``
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument(
        "--watch",
        type=_seconds_or_url,
        nargs="?",
        const=WATCH_SECONDS,
        metavar="SECONDS",
        help="show it again at this interval in seconds (default: 10), until Ctrl-C",
    )
    parser.set_defaults(run=run, misused=parser.error)


def _seconds_or_url(text: str) -> float | str:
    try:
        return float(text)
    except ValueError:
        return text


def _settle_url(arguments: argparse.Namespace) -> None:
    """If ``--watch`` consumed the URL, move it to ``url``. Exit unless there is exactly one URL."""
    if isinstance(arguments.watch, str):
        if arguments.url is not None:
            arguments.misused(f"argument --watch: {arguments.watch!r} is not a number of seconds")
        arguments.url, arguments.watch = arguments.watch, WATCH_SECONDS
    if arguments.url is None:
        arguments.misused("the following arguments are required: url")


def run(arguments: argparse.Namespace) -> int:
    """Print the state of the run, once or until Ctrl-C; return the exit status."""
    _settle_url(arguments)
    if arguments.watch is not None and not 0.5 <= arguments.watch < 1e6:
        raise ValueError("--watch takes from 0.5 to under a million seconds")
    exchange = reading_exchange(open_store(arguments.url))
    if arguments.watch is None:
        text, is_fine = _read(exchange, arguments)
        print(text)
        return FINE if is_fine else FAULTY
    with _screen(in_place=sys.stdout.isatty() and not arguments.json) as show:
        while True:
            try:
                show(_read(exchange, arguments)[0])
            except (MailboxUnavailable, TimeoutError) as error:
                problem = f"The store does not answer: {error}"
                show(_as_json(arguments.url, None, [problem]) if arguments.json else problem)
            except MailboxRefused as error:
                if not exchange.run_id:  # once it has worked, the keys may just be changing
                    raise
                problem = f"The store refuses: {error}"
                show(_as_json(arguments.url, None, [problem]) if arguments.json else problem)
            time.sleep(arguments.watch)


def _read(exchange: Exchange, arguments: argparse.Namespace) -> tuple[str, bool]:
    """The text to print, and whether all is well."""
    url, now = arguments.url, time.time()
    try:
        status = complete(read_status(exchange, now))
    except ProtocolError as error:
        if not arguments.json:
            raise
        return _as_json(url, None, [str(error)]), False
    found = [no_run(url, exchange)] if status is None else problems(status, now)
    text = _as_json(url, status, found) if arguments.json else as_text(url, status, found, now)
    return text, not found


@contextmanager
def _screen(*, in_place: bool) -> Generator[Callable[[str], None]]:
    """Yield a function that displays text. With ``in_place`` and rich installed, it uses color."""
    if not in_place or find_spec("rich") is None:
        yield lambda text: print(CLEAR * in_place + text, flush=True)
        return
    from rich import get_console
    from rich.live import Live
    from rich.text import Text

    if not get_console().is_interactive:  # with TERM=dumb, rich would show nothing
        yield lambda text: print(text, flush=True)
        return
    with Live(auto_refresh=False) as live:

        def show(plain: str) -> None:
            if len(live.console.render_lines(Text(plain))) > live.console.height:
                plain = _verdict_first(plain)  # rich cuts off the end
            text = Text(plain)
            for pattern, style in STYLES.items():
                text.highlight_regex(f"(?m){pattern}", style)
            live.update(text, refresh=True)

        yield show


def _verdict_first(text: str) -> str:
    """Move the last paragraph of ``as_text``, which has the problems, up to follow the title."""
    above, _, verdict = text.rpartition("\n\n")
    title, _, rest = above.partition("\n")
    return "\n".join(filter(None, (title, verdict, rest)))


def _as_json(url: str, status: Status | None, found: list[str]) -> str:
    return json.dumps({"url": url, "status": status and asdict(status), "problems": found})


def as_text(url: str, status: Status | None, found: list[str], now: float) -> str:
    """The state of the run for a terminal."""
    if status is None:
        return "\n".join(found)
    lines = [_run(url, status, now), _options(status), _pace(status, now), *_stop(status), ""]
    if status.learners:
        lines += [_table(status), ""]
    verdict = "nothing is wrong"
    if any(one.state == "unknown" for one in status.learners):
        why = "older versions record no times"
        if status.created_at is not None and len(status.learners) > MOST_BEATS:
            why = "not all leases were read"
        verdict = f"{why}: use --watch to see whether rounds still come"
    shown = [f"{text}." if is_notice(text) else f"PROBLEM  {text}." for text in found]
    return "\n".join(lines + (shown or [verdict]))


def _options(status: Status) -> str:
    """A line with ``sync_every`` and the options that differ from the defaults."""
    options = DiLoCo.from_json(status.options)
    usual = DiLoCo.from_json(DiLoCo(options.sync_every, options.fragments).to_json())
    shown = [
        f"{one.name}={getattr(options, one.name)!r}"
        for one in fields(options)
        if one.name == "sync_every"
        or (one.compare and getattr(options, one.name) != getattr(usual, one.name))
    ]
    return f"options: {', '.join(shown)}"


def _stop(status: Status) -> list[str]:
    if status.stop is None:
        return []
    kind, number = status.stop
    when = f"after round {number}" if kind == "round" else f"after {number:,} samples"
    reached = ", which it has reached; nodes that join after that ignore it" * status.stop_reached
    return [f"asked to stop {when}{reached}"]


def _run(url: str, status: Status, now: float) -> str:
    made = ""
    if status.created_at is not None:
        day = datetime.fromtimestamp(status.created_at).astimezone().strftime("%Y-%m-%d %H:%M")
        made = f" on {day}, {shown_seconds(now - status.created_at)} ago"
    return (
        f"{url}: {status.parameters:,} parameters in {counted(status.fragments, 'fragment')}, "
        f"created by {status.created_by}{made}"
    )


def _pace(status: Status, now: float) -> str:
    if status.round < 0:
        return "no round is committed yet"
    ago = ""
    if status.committed_at is not None:
        ago = f" ({shown_seconds(max(now - status.committed_at, 0.0))} ago)"
    parts = [f"round {status.round}{ago}"]
    if status.rounds_per_hour is not None:
        parts.append(f"{shown_rate(status.rounds_per_hour)} rounds an hour")
    if status.tokens_per_second is not None:
        parts.append(f"{shown_rate(status.tokens_per_second)} samples a second")
    if status.samples is not None:
        parts.append(f"{status.samples:,} samples so far")
    if status.loss is not None:
        number, earlier = status.losses[len(status.losses) // 4]
        parts.append(f"loss {status.loss:.4g} ({earlier:.4g} in round {number})")
    parts += [f"{name} {value:.4g}" for name, value in status.metrics.items()]
    return ", ".join(parts)


def _table(status: Status) -> str:
    head = ("learner", "state", "rounds", "steps/s", "samples/s", "loss", "last seen")
    absent = [one for one in status.learners if one.state in ("silent", "unknown", "left")]
    hidden = {one.learner for one in sorted(absent, key=lambda one: -one.share)[MOST_ABSENT:]}
    rows = table([head, *(_row(one) for one in status.learners if one.learner not in hidden)])
    return f"{rows}\n… and {len(hidden):,} more; --json lists all" if hidden else rows


def _row(one: LearnerStatus) -> tuple[str, ...]:
    def number(value: float | None, form: str) -> str:
        return "-" if value is None else format(value, form)

    loss = number(one.metrics.get("loss"), ".4g")
    if "loss" in one.metrics and one.metrics["loss"] is None:
        loss = "NaN"
    return (
        one.learner,
        one.state,
        f"{one.share:.0%}",
        number(one.steps_per_second, ".3g"),
        "-" if one.tokens_per_second is None else shown_rate(one.tokens_per_second),
        loss,
        "-" if one.seen_seconds is None else f"{shown_seconds(one.seen_seconds)} ago",
    )
