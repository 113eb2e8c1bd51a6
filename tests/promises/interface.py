"""What a program may rely on, as data: arguments, base classes, duties of a subclass, flags."""

import argparse
import inspect
import json
import re
from collections.abc import Iterator
from functools import cache, reduce
from importlib import import_module
from typing import Any

from tests.recordings import GOLDEN, ROOT

RELEASES = (
    "0.1.0",
    "e221aca",
    "0.2.0",
    "0.3.0",
    "0.4.0",
    "0.5.0",
    "0.6.0",
    "0.7.0",
    "0.8.0",
    "0.9.0",
    "0.10.0",
    "0.11.0",
    "0.12.0",
)


def described(member: object) -> dict[str, list[str]]:
    """A class, function, property or value. Arguments stand as in a definition, without types."""
    found: dict[str, list[str]] = {}
    if inspect.isclass(member):
        found["bases"] = sorted(base.__name__ for base in member.__mro__[1:-1])
        found["to implement"] = sorted(to_implement(member))
    try:
        signature = inspect.signature(member)
    except (TypeError, ValueError):  # a property or a value; an exception with Python's arguments
        return found
    found |= {"in order": [], "by name": []}
    for parameter in signature.parameters.values():
        if parameter.name != "self":
            kind = "by name" if parameter.kind is parameter.KEYWORD_ONLY else "in order"
            found[kind].append(shown(parameter.replace(annotation=parameter.empty)))
    return found


def to_implement(cls: type) -> frozenset[str]:
    """The methods that a subclass has to have, or for a protocol any class."""
    return getattr(cls, "__protocol_attrs__", getattr(cls, "__abstractmethods__", frozenset()))


def shown(value: object) -> str:
    """The value, without what differs between processes and machines."""
    return re.sub(r" (at 0x|from ')[^>]+", "", str(value))


class _Parsing(Exception):
    """Brings the parser of a command out of its ``main``."""


@cache
def flags(path: str) -> dict[str, dict[str, Any]]:
    """Flags and arguments of the command whose ``main`` lies there, and of its subcommands."""

    def stop(parser: argparse.ArgumentParser, *_: object) -> None:
        raise _Parsing(parser)

    original = argparse.ArgumentParser.parse_known_args
    argparse.ArgumentParser.parse_known_args = stop
    try:
        import_module(path).main([])
    except _Parsing as parsing:
        return dict(flags_of(parsing.args[0]))
    finally:
        argparse.ArgumentParser.parse_known_args = original
    raise AssertionError(f"{path}.main parses no arguments")


def flags_of(parser: argparse.ArgumentParser) -> Iterator[tuple[str, dict[str, Any]]]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command, subparser in action.choices.items():
                yield from ((f"{command} {name}", flag) for name, flag in flags_of(subparser))
        else:
            yield (
                " ".join(action.option_strings) or action.dest,
                {
                    "default": shown(action.default),
                    "values": shown(action.nargs),
                    "choices": sorted(action.choices or ()),
                    "required": action.required,
                },
            )


def lacking(before: dict[str, list[str]], now: dict[str, list[str]]) -> str | None:
    """Why a program written against ``before`` might fail with ``now``; None if it would not."""
    in_order = before.get("in order", [])
    by_name = before.get("by name", [])
    first = now.get("in order", [])[: len(in_order)]
    pairs = zip(in_order, first, strict=False)
    # An argument that was required may have got a default.
    kept = [old for old, new in pairs if old in (new, new.partition("=")[0])]
    if kept != in_order:
        return "its arguments have another order or default"
    rest = [*now.get("in order", [])[len(in_order) :], *now.get("by name", [])]
    names = {argument.partition("=")[0] for argument in by_name}
    defaults = {argument for argument in by_name if "=" in argument}
    if not (defaults <= set(rest) and names <= {argument.partition("=")[0] for argument in rest}):
        return "a keyword is gone or has another default"
    if any(not re.search("[=*]", argument) and argument not in names for argument in rest):
        return "it needs a new argument"
    if not {base for base in before.get("bases", ()) if base[0] != "_"} <= set(
        now.get("bases", ())
    ):
        return "a base class is gone"
    if not set(now.get("to implement", ())) <= set(before.get("to implement", ())):
        return "a subclass has new duties"
    return None


def _broken_name(path: str, before: dict[str, list[str]]) -> tuple[str, set[str]] | None:
    """Why a program might fail now, and the words by which the changelog must name that."""
    module, _, names = path.partition(":")
    own = {names.rpartition(".")[2]}
    owner = names.partition(".")[0]  # naming a class that is gone covers its members
    try:
        member = reduce(getattr, names.split("."), import_module(module))
    except ImportError:
        return "it is gone", {owner}
    except AttributeError:
        return "it is gone", own if hasattr(import_module(module), owner) else {owner}
    now = described(member)
    why = lacking(before, now)
    changed = {argument.partition("=")[0] for argument in _arguments(before) - _arguments(now)}
    return why and (why, changed or own)


def _arguments(description: dict[str, list[str]]) -> set[str]:
    return {*description.get("in order", ()), *description.get("by name", ())}


def _broken_flag(place: str, before: dict[str, Any]) -> tuple[str, set[str]] | None:
    path, _, flag = place.partition(" ")
    own = {flag.rpartition(" ")[2]}
    if (now := flags(path).get(flag)) is None:
        return "it is gone", own
    is_alike = (
        now["default"] == before["default"]
        and now["values"] in (before["values"], "?")
        and set(before["choices"]) <= set(now["choices"])
        and (before["required"] or not now["required"])
    )
    return None if is_alike else (f"it was {before}, and is {now}", own)


def _group(place: str) -> str:
    """The dependency group that a name needs."""
    if ".integrations." not in place:
        return "dev"
    return "frameworks" if ".keras:" in place else "trainers"


def upgrade_steps() -> str:
    """The newest section "Upgrading" of the changelog."""
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    return changelog.partition("### Upgrading")[2].partition("\n#")[0]


def broken_promises(group: str = "dev", steps: str | None = None) -> list[str]:
    """What the last release's manual offered, and is gone without being named in the ``steps``."""
    recorded = GOLDEN / f"version-{RELEASES[-1]}" / "interface.jsonl"
    rows = map(json.loads, recorded.read_text("utf-8").splitlines())
    rows = [row for row in rows if _group(row[0]) == group]
    assert rows
    code = " ".join(re.findall(r"`([^`]+)`", upgrade_steps() if steps is None else steps))
    announced = {*re.findall(r"\w+", code), *re.findall(r"--[\w-]+", code)}
    found = (
        (place, (_broken_name if ":" in place else _broken_flag)(place, was)) for place, was in rows
    )
    return [f"{place}: {why[0]}" for place, why in found if why and not why[1] <= announced]
