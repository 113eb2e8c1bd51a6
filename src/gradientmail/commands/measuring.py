"""Measures a store's latency and clock skew, and checks its raw listings and its uploads."""

import asyncio
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from functools import partial

from gradientmail.commands.checks import Examination, Fault
from gradientmail.errors import GradientMailError
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.filesystem.store import FilesystemMailbox
from gradientmail.mailbox.s3.advice import PARTS_BILLED, UPLOADS_ADVICE
from gradientmail.mailbox.s3.errors import code_of
from gradientmail.mailbox.s3.store import S3Mailbox

SKEW_SECONDS = 60.0
"""The largest clock skew, in seconds, that gets no warning."""


@dataclass(frozen=True, slots=True)
class Latency:
    """The latency of one operation on small objects, in milliseconds."""

    operation: str
    median: float
    p95: float


def quantile(values: Sequence[float], part: float) -> float:
    """The value at the fraction ``part`` of the sorted ``values``, without interpolation."""
    ordered = sorted(values)
    return ordered[min(int(part * len(ordered)), len(ordered) - 1)]


async def latencies(store: Examination, samples: int) -> tuple[Latency, ...]:
    """Time each operation ``samples`` times, one call at a time."""
    clock = asyncio.get_running_loop().time
    spans: dict[str, list[float]] = {name: [] for name in ("put", "get", "list", "delete")}
    for number in range(samples):
        name = f"latency/{number:04d}"
        for operation, call in (
            ("put", lambda name=name: store.put(name, b"{}" * 100)),
            ("get", lambda name=name: store.get(name)),
            ("list", lambda: store.list("latency/")),
            ("delete", lambda name=name: store.delete([name])),
        ):
            began = clock()
            await call()
            spans[operation].append((clock() - began) * 1e3)
    return tuple(
        Latency(operation, quantile(values, 0.5), quantile(values, 0.95))
        for operation, values in spans.items()
    )


async def clock_skew(store: Examination) -> str:
    """Check that the store's clock, if it has one, agrees with this machine's."""
    before = time.time()
    there = await _their_time(store, store.boxes[0])
    after = time.time()
    if there is None:
        return ""
    # S3 reports its time in whole seconds.
    skew = 0.0 if before - 1 <= there <= after else there - (before + after) / 2
    if abs(skew) <= SKEW_SECONDS:
        return f"agrees with this machine's to within {max(abs(skew), 1.0):.0f} s"
    raise Fault(
        f"the store's clock is {abs(skew):.0f} s {'ahead of' if skew > 0 else 'behind'} this one's",
        "nodes compare no clocks, but S3 refuses requests that are 15 minutes off: set the time of "
        "this machine (NTP)",
        "warning",
    )


async def _their_time(store: Examination, box: Mailbox) -> float | None:
    """The store's time, or None if unknown. For a folder, this is the mtime of a new file.

    On a network mount, the server sets that mtime.
    """
    if isinstance(box, FilesystemMailbox):
        await store.put("clock", b"x")
        path = f"{box.path}/{store.folder}clock"
        return (await asyncio.to_thread(os.stat, path)).st_mtime
    if isinstance(box, S3Mailbox):
        ask = partial(box.ask_store, "asking for the time", "list_objects_v2")
        answer = await store.persist(partial(ask, Prefix=_name(box, store), MaxKeys=1))
        date = answer["ResponseMetadata"]["HTTPHeaders"].get("date")
        return None if date is None else parsedate_to_datetime(date).timestamp()
    return None


async def own_listing(store: Examination) -> str:
    """Describe how an S3 store sorts keys and treats ``StartAfter``, without the client's fixes."""
    box = store.boxes[0]
    if not isinstance(box, S3Mailbox):
        return ""
    names = ["own/a-b", "own/a/b", "own/a0", "own/b"]
    for name in names:
        await store.put(name, b"x")
    whole = await _listed(box, store, "")
    if sorted(whole) != sorted(names):
        raise Fault(f"the store lists {' '.join(whole)} of {' '.join(names)}", "")
    habits = ["in byte order" if whole == sorted(names) else "not in byte order"]
    cut = await _listed(box, store, "own/a-b")
    if cut == [name for name in whole if name > "own/a-b"]:
        habits.append("StartAfter honoured")
    else:
        habits.append("StartAfter ignored" if cut == whole else "StartAfter cuts in folder order")
    return f"{', '.join(habits)}; the client sorts and filters"


async def unfinished_uploads(store: Examination) -> str:
    """Warn if these credentials may not list or abort unfinished uploads in a bucket."""
    box = store.boxes[0]
    if not isinstance(box, S3Mailbox):
        return ""
    folder, throttled = _name(box, store), ""
    for verb, operation, parameters in (
        ("abort", "abort_multipart_upload", {"Key": f"{folder}upload", "UploadId": "none"}),
        ("list", "list_multipart_uploads", {"Prefix": folder}),
    ):
        try:
            await store.twice_more(
                partial(box.ask_store, "checking uploads", **parameters), operation
            )
        except GradientMailError as error:  # a permitted abort fails too: there is no such upload
            status = code_of(error.__cause__ or error)[1]
            if status == 403:
                detail = f"these credentials may not {verb} an unfinished upload, so {PARTS_BILLED}"
                raise Fault(detail, UPLOADS_ADVICE, "warning") from error
            if status in (429, 503):
                throttled = str(error)
    if throttled:
        raise Fault(f"the store was too busy: {throttled}", "run the doctor again", "skipped")
    return ""


async def _listed(box: S3Mailbox, store: Examination, after: str) -> list[str]:
    start = _name(box, store)
    more = {"StartAfter": start + after} if after else {}
    ask = partial(box.ask_store, "listing", "list_objects_v2", Prefix=start + "own/", **more)
    answer = await store.persist(ask)
    return [one["Key"].removeprefix(start) for one in answer.get("Contents", ())]


def _name(box: S3Mailbox, store: Examination) -> str:
    """The examination's folder as a prefix in the bucket."""
    return f"{box.prefix}/{store.folder}" if box.prefix else store.folder
