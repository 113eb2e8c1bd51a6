"""Which options a link needs, and the period that they allow."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from gradientmail.commands.base import shown_seconds, table
from gradientmail.commands.runs.bill import Plan, closer_bytes, follower_bytes

FULL_EVERY = 16
ROOM = 1.25
"""A period is this much longer than the link needs, for headers and pauses."""


@dataclass(frozen=True, slots=True)
class Choice:
    """A way to run, and its shortest period in seconds and in steps."""

    name: str
    seconds: float
    sync_every: int


def choices(plan: Plan, up: float, down: float) -> list[Choice]:
    """From the simplest way to the quickest. ``up`` and ``down`` are a node's Mbit/s."""
    plain = replace(plan, delta_dtype=None, commit_dtype=None, full_every=None)
    thin = replace(plan, delta_dtype="F4", commit_dtype="F4", full_every=FULL_EVERY)
    found = list[Choice]()
    for name, roles in {
        "defaults": (closer_bytes(plain), follower_bytes(plain)),
        "thin": (closer_bytes(thin), follower_bytes(thin)),
        "thin with merge": (follower_bytes(thin),),
    }.items():
        slowest = max(max(sent / up, received / down) for sent, received in roles)
        seconds = ROOM * 8e-6 * slowest * plan.fragments
        found.append(Choice(name, seconds, math.ceil(seconds / plan.step_seconds)))
    return found


def lines_of_advice(plan: Plan, found: list[Choice]) -> Iterator[str]:
    """The choices, and the options of the simplest one that allows the planned ``sync_every``."""
    rows = [(one.name, shown_seconds(one.seconds), f"{one.sync_every:,}") for one in found]
    yield ""
    yield from table([("on this link", "shortest period", "least sync_every"), *rows])
    plain, thin, merged = found
    is_plain = plain.sync_every <= plan.sync_every
    period = max(plan.sync_every, 0 if is_plain else thin.sync_every)
    formats = "" if is_plain else f', delta_dtype="F4", commit_dtype="F4", full_every={FULL_EVERY}'
    yield (
        f"\nFor steps of {plan.step_seconds:g} s, pass algorithm=gm.DiLoCo(sync_every={period}, "
        f"fragments={plan.fragments}, sync_warmup=10, flush_on_close=True{formats})"
    )
    if period > plan.sync_every:
        quicker = max(plan.sync_every, merged.sync_every)
        yield f"With `gradientmail merge` beside the store, sync_every={quicker} will do."
