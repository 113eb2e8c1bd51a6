"""What version 0.1.0 offered is still offered, and means the same."""

import json
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any

import numpy as np
import pytest
from tests.exchange.wire import GOLDEN
from tests.promises.interface import described, flags

ROWS = [
    json.loads(line)
    for line in (GOLDEN / "version-0.1.0" / "interface.jsonl").read_text("utf-8").splitlines()
]
NAMES = {row[0]: row[1] for row in ROWS if ":" in row[0]}
FLAGS = {row[0]: row[1] for row in ROWS if ":" not in row[0]}

OTHERWISE = {
    # Still 2 with two fragments or more; with one, 2 was refused. The others had to be passed.
    "gradientmail:DiLoCo": {
        "in_flight=2": "in_flight=None",
        "sync_every": "sync_every=100",
        "fragments": "fragments=None",
    },
    # Still 8, unless --sync-every is less, which was refused.
    "gradientmail.commands doctor --fragments": {"8": "None"},
}
"""Defaults that are written in another way, and why a program does not notice."""


def found(path: str) -> Any:
    module, _, names = path.partition(":")
    thing = import_module(module)
    for name in names.split("."):
        thing = getattr(thing, name)
    return thing


@pytest.mark.parametrize(("path", "before"), NAMES.items(), ids=list(NAMES))
def test_a_name_is_there_and_takes_what_it_took(path: str, before: dict[str, list[str]]) -> None:
    now, other = described(found(path)), OTHERWISE.get(path, {})
    in_order, by_name = (
        [other.get(argument, argument) for argument in before.get(kind, ())]
        for kind in ("in order", "by name")
    )
    assert now.get("in order", [])[: len(in_order)] == in_order
    new = [*now.get("in order", [])[len(in_order) :], *now.get("by name", [])]
    assert {argument for argument in by_name if "=" in argument} <= set(new)
    names = {argument.partition("=")[0] for argument in by_name}  # some may have a default now
    assert names <= {argument.partition("=")[0] for argument in new}
    added = [argument for argument in new if argument.partition("=")[0] not in names]
    assert all("=" in argument or argument.startswith("*") for argument in added), "not optional"
    assert set(before.get("bases", ())) <= set(now.get("bases", ()))
    assert set(now.get("to implement", ())) <= set(before.get("to implement", ())), "new duties"


@cache
def flags_now(path: str) -> dict[str, dict[str, Any]]:
    return flags(path)


@pytest.mark.parametrize(("place", "before"), FLAGS.items(), ids=list(FLAGS))
def test_a_flag_is_there_and_takes_what_it_took(place: str, before: dict[str, Any]) -> None:
    path, _, flag = place.partition(" ")
    now = flags_now(path)[flag]
    default = before["default"]
    assert now["default"] == OTHERWISE.get(place, {}).get(default, default)
    assert now["values"] == before["values"] or (before["values"], now["values"]) == ("None", "?")
    assert set(before["choices"]) <= set(now["choices"])
    assert not now["required"] or before["required"]


def test_a_change_would_be_noticed() -> None:
    def one(a: int, b: int = 1, *, c: int) -> None: ...

    def other(a: int, c: int, *, b: int = 2) -> None: ...

    def rows(call: Callable[..., None]) -> dict[str, list[str]]:
        return described(call)

    assert rows(one) == {"in order": ["a", "b=1"], "by name": ["c"]}
    assert rows(other) == {"in order": ["a", "c"], "by name": ["b=2"]}
    assert len(NAMES) > 300
    assert len(FLAGS) > 20


def test_backends_still_have_sum_of_products() -> None:
    x = np.array([1, 2], np.float32)
    assert found("gradientmail.backend:NumpyBackend")().sum_of_products(x, x + 1) == 8
