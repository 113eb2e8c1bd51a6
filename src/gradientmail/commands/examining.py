"""Runs all checks of a store within a time limit, and collects their findings."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from gradientmail.commands import checks
from gradientmail.commands.base import UNREACHED
from gradientmail.commands.checks import Examination, Fault, Finding
from gradientmail.commands.measuring import (
    Latency,
    latencies,
)
from gradientmail.errors import GradientMailError, ProtocolError
from gradientmail.exchange import layout
from gradientmail.exchange.records import MANIFEST_LIMIT, Manifest
from gradientmail.mailbox.base import Cautious, Mailbox, get_at_most

REACH_SECONDS = 20.0
"""Seconds without an answer after which a store counts as unreachable."""
SILENT_SECONDS = 10.0
"""A check's timeout counts as a fault if calls fail and none has succeeded for this many seconds.

If half of the check's time limit is shorter than this, that half is enough.
"""

type Check = Callable[[Examination], Awaitable[str]]
"""A check returns a description of what it saw, or raises ``Fault``.

The description is empty if the check does not apply to the store.
"""

ESSENTIAL: dict[str, Check] = {
    "reachable": checks.reachable,
    "read and write": checks.read_and_write,
    "create once": checks.create_once,
    "read after write": checks.read_after_write,
    "list after write": checks.list_after_write,
    "order": checks.ordered,
}
"""The checks that must pass before a store counts as usable."""


@dataclass(frozen=True, slots=True)
class Extent:
    """The sizes of the checks, and their total time limit."""

    large_bytes: int = 64 * 2**20
    keys: int = 1100
    samples: int = 20
    seconds: float = 120.0


@dataclass(frozen=True, slots=True)
class Report:
    """The findings and the measured latencies."""

    findings: tuple[Finding, ...]
    latency: tuple[Latency, ...] = ()

    @property
    def usable(self) -> bool:
        """Whether all essential checks passed and no check found a fault."""
        states = {finding.check: finding.state for finding in self.findings}
        return "fault" not in states.values() and all(states.get(x) == "ok" for x in ESSENTIAL)

    @property
    def verdict(self) -> str:
        """The result in one sentence."""
        states = [finding.state for finding in self.findings]
        if "fault" in states:
            return "This store cannot be used from here."
        if not self.usable:
            return "Time ran out before it was clear whether this store can be used."
        if "skipped" in states:
            return "No fault found, but not everything was tried. See above."
        if "warning" in states:
            return "This store can be used. See the warnings above."
        return "This store can be used."


async def examine(store: Examination, extent: Extent) -> Report:
    """Run every check in turn. If one of the first two fails, the rest is skipped."""
    plan = ESSENTIAL | {
        "many keys": lambda store: checks.many_keys(store, extent.keys),
        "large object": lambda store: checks.large_object(store, extent.large_bytes),
        "run": _run,
    }
    clock = asyncio.get_running_loop().time
    ends = clock() + extent.seconds
    findings: list[Finding] = []
    for name, check in plan.items():
        limit = ends - clock()
        if name == "reachable":
            limit = min(limit, REACH_SECONDS)
        finding = await _tried(store, name, check, limit)
        findings += [finding] if finding.detail else []
        if finding.state == "fault" and name in ("reachable", "read and write"):
            return Report(tuple(findings))
        if name == [*ESSENTIAL][-1]:  # before the slow checks, which may use up the time
            findings += await _cautions(store.boxes[0], ends - clock())
    again = await _cautions(store.boxes[0], ends - clock())  # a rule may cover only large objects
    findings += [one for one in again if one.check == "expiration" and one not in findings]
    measured: tuple[Latency, ...] = ()
    with suppress(TimeoutError, GradientMailError, OSError):
        async with asyncio.timeout(max(ends - clock(), 0.0)):
            measured = await latencies(store, extent.samples)
    if failures := store.failures:
        detail = f"{len(failures)} calls failed and were repeated; the last: {failures[-1]}"
        advice = "a run repeats such calls too, and waits"
        findings.append(Finding("failures", "warning", detail, advice))
    return Report(tuple(findings), measured)


async def _tried(store: Examination, name: str, check: Check, limit: float) -> Finding:
    """Run one check, and turn any outcome into a finding."""
    if limit <= 0:
        return Finding(name, "skipped", "no time was left", "allow more with --seconds")
    store.failing.clear()
    try:
        async with asyncio.timeout(limit):
            return Finding(name, "ok", await check(store))
    except Fault as fault:
        return Finding(name, fault.state, str(fault), fault.advice)
    except TimeoutError:
        silent = store.failed_at - store.answered_at  # a retry that still runs may yet succeed
        if store.failing and silent >= min(limit / 2, SILENT_SECONDS):  # else it is just busy
            return Finding(name, "fault", f"no usable answer: {store.failures[-1]}", UNREACHED)
        if name == "reachable":
            return no_answer(name, limit)
        return Finding(name, "skipped", "not done in time", "allow more with --seconds")
    except (GradientMailError, OSError, ValueError) as error:
        return Finding(name, "fault", str(error) or repr(error))


def no_answer(check: str, limit: float) -> Finding:
    """The fault of a store that was silent for ``limit`` seconds."""
    return Finding(check, "fault", f"no answer within {limit:.0f} s", UNREACHED)


async def _cautions(box: Mailbox, limit: float) -> list[Finding]:
    """Find settings of the store that cost money or endanger a run even if all checks pass."""
    if not isinstance(box, Cautious):
        return []
    try:
        async with asyncio.timeout(max(limit, 0.0)):
            found = await box.cautions()
    except TimeoutError:
        return [Finding("settings", "skipped", "not read in time", "allow more with --seconds")]
    except (GradientMailError, OSError) as error:
        return [Finding("settings", "skipped", f"they could not be read: {error}")]
    return [
        Finding(one.subject, "fault" if one.blocks_run else "warning", one.detail, one.advice)
        for one in found
    ]


async def _run(store: Examination) -> str:
    try:
        data = await store.persist(
            lambda: get_at_most(store.boxes[0], layout.MANIFEST, MANIFEST_LIMIT)
        )
        if data is not None:
            Manifest.from_bytes(data)
            return "one is here already: sessions with this address join it"
    except ProtocolError as error:
        raise Fault(
            f"{layout.MANIFEST} is here, but this version cannot read a run from it: {error}",
            "if it is another program's file, pass another address. If it is a run's, see "
            "docs/damaged-mailbox.md. Sessions refuse this address",
            "warning",
        ) from None
    keys = await store.persist(lambda: store.boxes[0].list(layout.ROUNDS))
    if any(layout.parse_round_key(key) is not None for key in keys):
        raise Fault(
            f"a run's rounds are here, but its {layout.MANIFEST} is gone",
            "put it back from a copy, or pass another address: sessions refuse this one",
            "warning",
        )
    return "none is here yet: the first session makes it"


async def cleaned(store: Examination) -> tuple[Finding, ...]:
    """Remove the checks' objects; return a warning if any may remain."""
    if not store.written:
        return ()
    try:
        left = await store.clean()
    except (GradientMailError, OSError, TimeoutError) as error:
        why = str(error) or "no answer"
        detail = f"objects below {store.folder} may be left, which could not be removed ({why})"
    else:
        if not left and not store.running:
            return ()
        objects = "1 object" if len(left) == 1 else f"{len(left)} objects"
        detail = f"{objects} below {store.folder} could not be removed"
        if not left:
            detail = f"a call was still under way, and may leave an upload below {store.folder}"
    return (Finding("tidy", "warning", detail, "remove that folder by hand"),)


async def cleaned_unless_silent(store: Examination, limit: float) -> tuple[Finding, ...]:
    """Like ``cleaned``, but return a fault at once if the store is silent for ``limit`` seconds."""
    if not store.written or await store.answers(limit):
        return await cleaned(store)
    detail = f"objects below {store.folder} may be left"
    return (
        no_answer("still reachable", limit),
        Finding("tidy", "warning", detail, "remove that folder by hand"),
    )
