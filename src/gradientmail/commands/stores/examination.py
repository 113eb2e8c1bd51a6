"""Runs all checks of a store within a time limit, measures its latency, and cleans up."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

from gradientmail.commands.base import UNREACHED
from gradientmail.commands.stores import checks
from gradientmail.commands.stores.checks import BrokenGuarantee
from gradientmail.commands.stores.trial import StoreTrial
from gradientmail.core.syncer.run_discovery import find_manifest
from gradientmail.errors import GradientMailError, MailboxRefused, ProtocolError
from gradientmail.mailbox.base import Caution, Cautious, Mailbox
from gradientmail.mailbox.description import check_new_run, description_of
from gradientmail.node.records import ExtendedExchange

SILENT_SECONDS = 20.0
"""A store that gives no answer for this long counts as unreachable."""
INTERRUPTED_SECONDS = 2.0
"""After Ctrl-C, the cleanup waits this long for each answer."""
QUOTA_SHARE = 0.1
"""The listing test uses at most this share of a store's quota of requests."""
MORE_TIME = "allow more with --seconds"

type Check = Callable[[StoreTrial], Awaitable[str]]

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
    """How much ``doctor`` tests a store: object size, key count, latency samples and time limit."""

    large_bytes: int
    keys: int
    samples: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check of a store, with advice for the user."""

    check: str
    state: Literal["ok", "warning", "fault", "skipped"]
    detail: str
    advice: str = ""


@dataclass(frozen=True, slots=True)
class Latency:
    """The latency of one operation on small objects, in milliseconds."""

    operation: str
    median: float
    p95: float


@dataclass(slots=True)
class Examination:
    """The results of ``doctor``'s checks of a store so far, and the store's measured latencies."""

    findings: list[Finding] = field(default_factory=list)
    latency: Sequence[Latency] = ()

    @property
    def usable(self) -> bool:
        """Whether all essential checks passed and no check found a fault."""
        states = {finding.check: finding.state for finding in self.findings}
        essentials_passed = all(states.get(check) == "ok" for check in ESSENTIAL)
        return essentials_passed and "fault" not in states.values()

    @property
    def verdict(self) -> str:
        """The result in one sentence."""
        states = {finding.state for finding in self.findings}
        if "fault" in states:
            return "This store cannot be used from here."
        if not self.usable:
            return "Time ran out before it was clear whether this store can be used."
        if "skipped" in states:
            return "No fault found, but some checks were skipped. See above."
        if "warning" in states:
            return "This store can be used. See the warnings above."
        return "This store can be used."


async def examine(writer: Mailbox, reader: Mailbox, extent: Extent) -> Examination:
    """Examine two instances of one store. Even if cancelled, remove what the checks wrote."""
    store = StoreTrial(writer, reader)
    try:
        found = await _checked(store, extent)
    except BaseException:
        await _cleaned(store, INTERRUPTED_SECONDS)
        raise
    found.findings += await _cleaned(store, SILENT_SECONDS)
    return found


async def _checked(store: StoreTrial, extent: Extent) -> Examination:
    """Run every check in turn. If one of the first two fails, the rest would only fail too."""
    chosen = ESSENTIAL | {
        "many keys": partial(_many_keys, most=extent.keys),
        "large object": partial(checks.large_object, nbytes=extent.large_bytes),
        "run": _look_for_run,
    }
    found = Examination()
    clock = asyncio.get_running_loop().time
    ends = clock() + extent.seconds
    for name, check in chosen.items():
        limit = min(extent.seconds, SILENT_SECONDS) if name == "reachable" else ends - clock()
        finding = await _tried(store, name, check, limit)
        found.findings.append(finding)
        if finding.state == "fault" and name in ("reachable", "read and write"):
            return found
    with suppress(GradientMailError, OSError):  # ``TimeoutError`` is an ``OSError``
        found.latency = await asyncio.wait_for(_latencies(store, extent.samples), ends - clock())
    found.findings += await _cautions(store.writer)
    if failures := store.failures:
        detail = f"{len(failures)} calls failed and were retried; the last: {failures[-1]}"
        advice = "a run also retries such calls, which delays it"
        found.findings.append(Finding("failures", "warning", detail, advice))
    return found


async def _tried(store: StoreTrial, name: str, check: Check, limit: float) -> Finding:
    """Run one check, and turn any outcome into a finding."""
    if limit <= 0:
        return Finding(name, "skipped", "no time was left", MORE_TIME)
    try:
        return Finding(name, "ok", await asyncio.wait_for(check(store), limit))
    except BrokenGuarantee as fault:
        return Finding(name, "fault", str(fault), fault.advice)
    except TimeoutError:
        if store.failing_seconds >= min(limit, SILENT_SECONDS) / 2:  # else it is just slow
            return Finding(name, "fault", f"no usable answer: {store.failures[-1]}", UNREACHED)
        if name == "reachable":
            return no_answer(name, limit)
        return Finding(name, "skipped", "did not finish in time", MORE_TIME)
    except (GradientMailError, OSError, ValueError) as error:
        is_of_run = name == "run" and isinstance(error, ProtocolError)  # the store itself works
        return Finding(name, "warning" if is_of_run else "fault", str(error) or repr(error))


def no_answer(check: str, seconds: float) -> Finding:
    """The fault of a store that was silent for ``seconds``."""
    return Finding(check, "fault", f"no answer within {seconds:.0f} s", UNREACHED)


async def _many_keys(store: StoreTrial, most: int) -> str:
    """Each key costs a request, so a store with a quota gets fewer."""
    quota = description_of(store.writer).find_quota(False)
    affordable = most if quota is None else math.ceil(QUOTA_SHARE * quota.requests)
    return await checks.many_keys(store, min(most, affordable))


async def _look_for_run(store: StoreTrial) -> str:
    if await store.until_answered(partial(find_manifest, ExtendedExchange(store.reader))):
        return "one is here already: sessions with this address will join it"
    try:
        await check_new_run(store.writer)
    except MailboxRefused as error:
        raise ProtocolError(str(error)) from None
    return "none is here yet: the first session will create it"


async def _latencies(store: StoreTrial, samples: int) -> list[Latency]:
    """Time each operation ``samples`` times, one call at a time."""
    clock = asyncio.get_running_loop().time
    milliseconds: dict[str, list[float]] = {}
    for number in range(samples):
        name = f"latency/{number:04d}"
        for operation, call in (
            ("put", partial(store.put, name, b"{}" * 100)),
            ("get", partial(store.get, name)),
            ("list", partial(store.list, "latency/")),
            ("delete", partial(store.delete, [name])),
        ):
            began = clock()
            await call()
            milliseconds.setdefault(operation, []).append((clock() - began) * 1e3)
    ordered = {operation: sorted(values) for operation, values in milliseconds.items()}
    return [
        Latency(operation, median=values[samples // 2], p95=values[int(0.95 * samples)])
        for operation, values in ordered.items()
    ]


async def _cautions(box: Mailbox) -> list[Finding]:
    """The settings of the store that cost money or endanger a run even if all checks pass."""
    if not isinstance(box, Cautious):
        return []
    try:
        cautions = await asyncio.wait_for(box.cautions(), SILENT_SECONDS)
    except (GradientMailError, OSError) as error:
        return [Finding("settings", "skipped", f"not read: {str(error) or 'no answer'}")]
    return [finding_of(caution) for caution in cautions]


def finding_of(caution: Caution) -> Finding:
    """A store's caution as a warning, or as a fault if it blocks the run."""
    state = "fault" if caution.blocks_run else "warning"
    return Finding(caution.subject, state, caution.detail, caution.advice)


async def _cleaned(store: StoreTrial, max_wait: float) -> list[Finding]:
    """Remove the checks' objects. There are findings if any may remain."""
    left = Finding(
        "tidy", "warning", f"test objects may remain under {store.folder}", "remove them"
    )
    if not store.has_written:
        return []
    try:
        is_clean = await store.clean(max_wait)
        return [] if is_clean else [left]
    except TimeoutError:
        return [no_answer("still reachable", max_wait), left]
    except (GradientMailError, OSError):
        return [left]
