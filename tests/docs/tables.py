"""Writes the parts of the manual that come from the code: ``uv run tests/docs/tables.py``.

A page marks such a part with ``<!-- generated: NAME -->`` and ``<!-- end -->``. ``NAME`` is a key
of ``PARTS``.
"""

import argparse
import dataclasses
import inspect
import logging
import re
import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType

import gradientmail as gm
from gradientmail.algorithm.diloco import with_warmups
from gradientmail.commands import COMMANDS
from gradientmail.commands.runs.bill import PlannedRun
from gradientmail.commands.runs.links import choices
from gradientmail.core.exchange import records
from gradientmail.events.base import shown_seconds
from gradientmail.features.diagnostics.fields import Start
from gradientmail.features.job import holdings
from gradientmail.features.sharding import catalog, cursors
from gradientmail.node.records import (
    ExtendedManifest,
    ExtendedParticipant,
    ExtendedRound,
    ExtendedSnapshot,
)

DOCS = Path(__file__).parents[2] / "docs"
MARKED = re.compile(r"^(<!-- generated: (\w+) -->\n).*?(?=^<!-- end -->)", re.MULTILINE | re.DOTALL)
AUTOMATIC = frozenset(
    {"sync_every", "fragments", "in_flight", "delta_dtype", "commit_dtype", "full_every"}
    | {"cut_tensors", "total_samples", "fine_tuning", "merge", "rate_factor", "automatic"}
    | {"raises_rate"}
)
"""The options of ``DiLoCo`` whose values a default session chooses for each new run."""


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def plain(text: str) -> str:
    """A part of a docstring as one line of Markdown."""
    return " ".join(text.replace("``", "`").split())


def summary(kind: type) -> str:
    return plain(inspect.getdoc(kind).partition("\n\n")[0])


def ticked(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def options(kind: type, defaults: dict[str, str]) -> str:
    """The entries ``name: text`` and ``name, name: text`` of a docstring, one for each argument."""
    entry = r"^( *)([a-z_]+(?:, [a-z_]+)*): (.*(?:\n\1 +\S.*)*)"
    found = re.findall(entry, inspect.getdoc(kind), re.MULTILINE)
    texts = {name: text for _, names, text in found for name in names.split(", ")}
    if texts.keys() != defaults.keys():
        raise ValueError(f"{kind.__name__}'s docstring must explain {texts.keys() ^ defaults}")
    rows = (
        (ticked(names), ", ".join(defaults[x] for x in names), plain(text))
        for names, text in ((names.split(", "), text) for _, names, text in found)
    )
    return table(("name", "default", "meaning"), rows)


def shown(default: object) -> str:
    """A default value as Markdown; empty for a required argument."""
    if default is inspect.Parameter.empty:
        return ""
    if dataclasses.is_dataclass(default):
        return f"`{type(default).__name__}()`"
    return re.sub(r"<function (\w+) .*?>", r"\1", f"`{default!r}`").replace("'", '"')


def values_of(algorithm: gm.DiLoCo) -> dict[str, str]:
    """The options of a new run that is created with ``algorithm``, as Markdown."""
    filled = with_warmups(algorithm)
    return {x.name: shown(getattr(filled, x.name)) for x in dataclasses.fields(filled)}


def session_defaults() -> dict[str, str]:
    """The options of a run that a session without ``algorithm`` creates."""
    return values_of(gm.DiLoCo.auto()) | dict.fromkeys(AUTOMATIC, "automatic")


def diloco() -> str:
    return options(gm.DiLoCo, session_defaults())


def plain_diloco() -> str:
    """The defaults of ``DiLoCo()`` that differ from a session's."""
    usual = session_defaults()
    names = defaultdict(list)
    for name, value in values_of(gm.DiLoCo()).items():
        if value != usual[name]:
            names[value].append(name)
    return table(("name", "default"), ((ticked(same), value) for value, same in names.items()))


def session() -> str:
    arguments = inspect.signature(gm.Session).parameters
    return options(gm.Session, {name: shown(x.default) for name, x in arguments.items()})


def subclasses(module: ModuleType, base: type) -> list[type]:
    found = (getattr(module, name) for name in module.__all__)
    return [kind for kind in found if isinstance(kind, type) and base in kind.__mro__[1:]]


def events() -> str:
    """A table for each level, the highest first."""
    by_level = defaultdict(list)
    for kind in subclasses(gm.events, gm.events.Event):
        by_level[kind.level].append((f"`{kind.__name__}`", summary(kind)))
    return "\n\n".join(
        f"### Level `{logging.getLevelName(level)}`\n\n{table(('event', 'meaning'), rows)}"
        for level, rows in sorted(by_level.items(), reverse=True)
    )


def errors() -> str:
    kinds = subclasses(gm, gm.GradientMailError)
    return table(("error", "meaning"), ((f"`{kind.__name__}`", summary(kind)) for kind in kinds))


def argument(action: argparse.Action) -> tuple[str, str]:
    name = action.dest
    if action.option_strings:
        value = "" if action.nargs == 0 else action.metavar or ("NAME" if action.choices else "N")
        name = f"{', '.join(action.option_strings)} {value}".strip()
    return f"`{name}`", action.help % vars(action) + (
        f": {ticked(action.choices)}" if action.choices else ""
    )


def command(module: ModuleType) -> str:
    """A command's usage, its description without the exit statuses that all share, its flags."""
    parser = module.add_to(argparse.ArgumentParser(prog="gradientmail").add_subparsers())
    usage = [parser.prog]
    rows = []
    for action in parser._actions[1:]:  # the first is --help
        if not action.option_strings:
            usage.append(f"[{action.dest}]" if action.nargs in ("?", "*") else action.dest)
        if action.dest != "url":
            rows.append(argument(action))
    about = textwrap.fill(parser.description.partition(" Exit status")[0], 100)
    flags = [table(("argument", "meaning"), rows)] if rows else []
    return "\n\n".join([f"`{' '.join(usage)}`", about, *flags])


def record_fields() -> str:
    kinds = {
        "manifest": ExtendedManifest,
        "round": ExtendedRound,
        "a round's participant": ExtendedParticipant,
        "a round's update": records.Update,
        "a round's estimates": records.Estimates,
        "snapshot": ExtendedSnapshot,
        "reference to a payload": records.Ref,
        "claim": records.Claim,
        "beat": records.Beat,
        "start": Start,
        "a round's `holds`, and a snapshot's `adds`": holdings.Holding,
        "a data set in those": holdings.Positions,
        "its goal": holdings.Goal,
        "cursor": cursors.Cursor,
        "a cursor's grant": cursors.Grant,
        "catalog entry": catalog.CatalogEntry,
        "its data": catalog.DataDescription,
        "a sketch of that": catalog.Sketch,
        "one of its `fields`": catalog.FieldDigest,
    }

    def names(kind: type, *, required: bool) -> str:
        fields = dataclasses.fields(kind)
        return ticked(x.name for x in fields if (x.default is dataclasses.MISSING) == required)

    rows = (
        (label, names(x, required=True), names(x, required=False)) for label, x in kinds.items()
    )
    return table(("object", "fields", "optional fields"), rows)


def periods() -> str:
    """The shortest periods that ``doctor`` finds."""
    links = {"20 up, 100 down": (20, 100), "500": (500, 500)}
    rows = []
    for name, parameters in {"100 M": 10**8, "1 B": 10**9, "7 B": 7 * 10**9}.items():
        for link, speeds in links.items():
            found = choices(
                PlannedRun(nodes=4, parameters=parameters).with_options(gm.DiLoCo.auto()), *speeds
            )
            rows.append((name, link, *(shown_seconds(estimate.seconds) for estimate in found[::2])))
    return table(("parameters", "Mbit/s", "sync interval", "with `merge`"), rows)


PARTS: dict[str, Callable[[], str]] = {
    "diloco": diloco,
    "plain_diloco": plain_diloco,
    "session": session,
    "events": events,
    "errors": errors,
    "records": record_fields,
    "periods": periods,
    **{module.__name__.rpartition(".")[2]: partial(command, module) for module in COMMANDS},
}


def refreshed(text: str) -> str:
    """A page's text with its marked parts made anew."""
    return MARKED.sub(lambda found: f"{found[1]}\n{PARTS[found[2]]()}\n\n", text)


if __name__ == "__main__":
    for page in DOCS.glob("*.md"):
        page.write_text(refreshed(page.read_text("utf-8")), "utf-8")
