"""Checks that a store does what a run needs, by sending real requests to it.

The checks write only below ``doctor-{random}/``, which no node reads, and remove it afterwards.
They alternate between two instances of the store, so that a cache in one cannot hide a fault.
"""

import asyncio
import hashlib
import math
import random
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.events.base import shown_rate
from gradientmail.mailbox.base import Mailbox, flat

RACERS = 16
"""The number of writers that race to create one object."""
RACES = 6
PAUSE_SECONDS = 0.5
"""Seconds to wait before retrying a call to an unavailable store."""
AT_ONCE = 16
LAST_CALLS_SECONDS = 10.0
"""Seconds that the cleanup waits for running calls."""
CLEAN_SECONDS = 30.0
"""Seconds that the cleanup allows for each deletion and each listing, with their retries."""

type State = Literal["ok", "warning", "fault", "skipped"]


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check."""

    check: str
    state: State
    detail: str
    advice: str = ""


USE_ANOTHER = (
    "do not put a run here: use AWS S3, Cloudflare R2, MinIO or SeaweedFS in a current version, or "
    "a shared folder"
)


class Fault(Exception):
    """Ends a check with a finding. ``detail`` is what was seen, and ``advice`` is what to do."""

    def __init__(self, detail: str, advice: str = USE_ANOTHER, state: State = "fault") -> None:
        super().__init__(detail)
        self.advice = advice
        self.state: State = state


@dataclass(slots=True)
class Examination:
    """Two instances of the store that is being checked, and the keys that were written to it."""

    boxes: Sequence[Mailbox]
    folder: str = field(default_factory=lambda: f"doctor-{secrets.token_hex(6)}/")
    written: set[str] = field(default_factory=set)
    failures: list[str] = field(default_factory=list)
    """The message of each ``MailboxUnavailable`` that caused a retry."""
    failing: set[object] = field(default_factory=set)
    """The current check's calls whose latest attempt failed."""
    answered_at: float = -math.inf
    """The event loop's time of the last call that succeeded."""
    failed_at: float = -math.inf
    """The event loop's time of the last attempt that failed."""
    running: set[asyncio.Future[Any]] = field(default_factory=set)
    """Calls that the store has not answered yet, including those of checks that timed out."""

    async def put(self, name: str, data: bytes | bytearray, *, box: int = 0) -> bool:
        """Create ``name`` in the folder."""
        key = self.folder + name
        known = key in self.written
        self.written.add(key)
        try:
            return await self.persist(lambda: self.boxes[box].put_if_absent(key, data))
        except MailboxRefused:
            if not known:  # the put was refused, so there is nothing to remove
                self.written.discard(key)
            raise

    async def get(self, name: str, *, box: int = 1) -> bytes | None:
        """Read ``name`` in the folder."""
        found = await self.persist(lambda: self.boxes[box].get(self.folder + name))
        if found is None:
            return None
        with flat(found) as view:
            return bytes(view)

    async def race(self, name: str, body: bytes, *, box: int) -> bool:
        """Like ``put``, but do not retry once the object exists.

        A retry could be throttled again: Cloudflare R2 allows only one write per second to a key.
        """
        key = self.folder + name
        self.written.add(key)

        async def attempt() -> bool:
            try:
                return await self.boxes[box].put_if_absent(key, body)
            except MailboxUnavailable as error:
                if await self.boxes[box].get(key) is None:
                    raise
                self.failures.append(str(error))
                return False

        return await self.persist(attempt)

    async def delete(self, names: Iterable[str], *, box: int = 0) -> None:
        """Delete these names in the folder."""
        keys = [self.folder + name for name in names]
        await self.persist(lambda: self.boxes[box].delete(keys))

    async def answers(self, limit: float) -> bool:
        """Whether a running call or a new read ends within ``limit`` seconds, even in an error."""
        read = asyncio.ensure_future(self.boxes[0].get(self.folder + "nothing"))
        read.add_done_callback(self._ended)
        calls = {read, *self.running}
        ended, _ = await asyncio.wait(calls, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
        read.cancel()
        return bool(ended)

    async def clean(self) -> list[str]:
        """Remove everything that was written; return the keys that remain.

        It first waits for running calls, whose objects would otherwise appear after the cleanup.
        A slow store may need several deletions, so it goes on for as long as objects disappear.
        """
        if self.running:
            await asyncio.wait(self.running, timeout=LAST_CALLS_SECONDS)
        left, before = sorted(self.written), math.inf
        while 0 < len(left) < before:
            with suppress(TimeoutError):
                await self.twice_more(self.boxes[0].delete, left)
            before, left = len(left), list(await self.twice_more(self.boxes[0].list, self.folder))
        return left

    @staticmethod
    async def twice_more[A, T](call: Callable[[A], Awaitable[T]], argument: A) -> T:
        """Make the call with up to two retries; ``TimeoutError`` after ``CLEAN_SECONDS``.

        That is enough for a throttled store, and ends quickly if the store is down.
        """
        async with asyncio.timeout(CLEAN_SECONDS):
            for _ in range(2):
                try:
                    return await call(argument)
                except MailboxUnavailable:
                    await asyncio.sleep(PAUSE_SECONDS)
            return await call(argument)

    def _ended(self, call: asyncio.Future[Any]) -> None:
        self.running.discard(call)
        if not call.cancelled():
            call.exception()  # or asyncio would log it as never retrieved

    async def persist[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry a call until the store answers; the caller sets the time limit."""
        while True:
            running = asyncio.ensure_future(call())
            self.running.add(running)
            running.add_done_callback(self._ended)
            try:
                result = await asyncio.shield(running)
                self.failing.discard(call)
                self.answered_at = asyncio.get_running_loop().time()
                return result
            except MailboxUnavailable as error:
                self.failing.add(call)
                self.failed_at = asyncio.get_running_loop().time()
                self.failures.append(str(error))
                await asyncio.sleep(PAUSE_SECONDS)

    async def list(self, prefix: str = "", *, after: str = "", box: int = 1) -> list[str]:
        """List the folder's names that begin with ``prefix`` and sort after ``after``."""
        start = self.folder + after if after else ""
        keys = await self.persist(lambda: self.boxes[box].list(self.folder + prefix, after=start))
        return [key.removeprefix(self.folder) for key in keys]


# The checks, in their order. Each returns what it saw, or raises ``Fault``.


async def reachable(store: Examination) -> str:
    """The store answers."""
    if await store.get("nothing", box=0) is not None:
        raise Fault("an object with a name drawn at random is there already")
    return "it answers"


async def read_and_write(store: Examination) -> str:
    """The credentials allow put, get, list and delete."""
    for data in (b"{}", b""):
        name = f"write-{len(data)}"
        if not await store.put(name, data):
            raise Fault(f"creating a new object of {len(data)} bytes was refused")
        found = await store.get(name)
        if found != data:
            raise Fault(f"an object of {len(data)} bytes came back as {_shown(found)}")
        await store.list("write-")
        await store.delete([name])
    return "put, get, list and delete are allowed"


async def create_once(store: Examination) -> str:
    """An object is created only once, by writers in sequence and by racing ones."""
    await store.put("once", b"first")
    if await store.put("once", b"second", box=1) or await store.get("once") != b"first":
        raise Fault("an object that existed was written again")
    for race in range(RACES):
        name, before = f"race/{race}", len(store.failures)
        bodies = [b"%d by %d " % (race, racer) * 40 for racer in range(RACERS)]
        created = await asyncio.gather(
            *(store.race(name, body, box=racer % 2) for racer, body in enumerate(bodies))
        )
        winners = [racer for racer, mine in enumerate(created) if mine]
        found = await store.get(name)
        if len(winners) > 1:
            raise Fault(
                f"{len(winners)} of {RACERS} racing writers were told that they created one object"
            )
        if found not in bodies or (winners and bodies[winners[0]] != found):
            raise Fault("the object does not hold the bytes of the writer that created it")
        if not winners and len(store.failures) == before:
            raise Fault(f"none of {RACERS} racing writers was told that it created the object", "")
    return f"{RACES} races of {RACERS}, one winner each"


async def read_after_write(store: Examination) -> str:
    """Another reader sees a new object at once, even if it has just found the key missing."""
    for number in range(10):
        name, data = f"read/{number:03d}", secrets.token_bytes(100)
        if await store.get(name) is not None:
            raise Fault("the store returned an object that nobody wrote")
        await store.put(name, data)
        found = await store.get(name)
        if found != data:
            raise Fault(
                f"another reader got {_shown(found)} instead of the {len(data)} bytes just written",
                "nodes would wait for objects that already exist. Turn off caches between the "
                "nodes and the store (a CDN, NFS attribute caches: mount with lookupcache=none), "
                "or use another store",
            )
    return "seen at once by another reader"


async def list_after_write(store: Examination) -> str:
    """Listings reflect writes and deletions at once."""
    expected: list[str] = []
    for number in range(10):
        expected.append(f"list/{number:03d}")
        await store.put(expected[-1], b"x")
        _same(sorted(await store.list("list/")), expected, "after a write")
    while expected:
        await store.delete([expected.pop(len(expected) // 2)])
        _same(sorted(await store.list("list/")), expected, "after a deletion")
    return "listings follow writes and deletions at once"


async def ordered(store: Examination) -> str:
    """Listings are complete and in byte order, and they honor ``after``."""
    # No two names differ only in case, because macOS, SMB and exFAT ignore case.
    names = [f"order/{name}" for name in ("a/b", "a-b", "a.b", "a0", "C", "b/1", "b/10", "b/9")]
    for name in names:
        await store.put(name, b"x")
    expected = sorted(names)
    found = await store.list("order/")
    if sorted(found) == expected != found:
        raise Fault(
            f"a listing is not in byte order: {' '.join(found)}",
            "the mailbox must sort what its store lists (S3Mailbox does)",
        )
    _same(found, expected, "of several folders")
    for start in (*expected, "order/a", "order/b/2", "order/", "order/z"):
        found = await store.list("order/", after=start)
        if found != [name for name in expected if name > start]:
            raise Fault(
                f"a listing after {start!r} is {' '.join(found)}",
                "the mailbox must filter the store's listing itself, and return only the keys "
                "after the given one (S3Mailbox does)",
            )
    return "complete, in byte order, starts after a given key"


async def many_keys(store: Examination, count: int) -> str:
    """A listing of several pages is complete, and one call can delete all of its keys."""
    names = [f"many/{number:0{max(len(str(count)), 5)}d}" for number in range(count)]
    unwritten = iter(names)

    async def write() -> None:
        for name in unwritten:
            await store.put(name, b"")

    await asyncio.gather(*(write() for _ in range(AT_ONCE)))
    _same(await store.list("many/"), names, f"of {count} keys")
    _same(await store.list("many/", after=names[count // 2]), names[count // 2 + 1 :], "of half")
    await store.delete([*names, "many/that was never there"])
    _same(await store.list("many/"), [], "after they were deleted")
    if await store.get(names[0]) is not None:
        raise Fault("a deleted object can still be read")
    return f"{count} keys listed and deleted"


async def large_object(store: Examination, nbytes: int) -> str:
    """A payload comes back unchanged."""
    source, data = random.Random(nbytes), bytearray()
    while len(data) < nbytes:  # ``randbytes`` refuses 256 MiB or more
        data += source.randbytes(min(nbytes - len(data), 2**24))
        await asyncio.sleep(0)  # so that the time limit holds
    name = f"blobs/{hashlib.sha256(data).hexdigest()}.safetensors"
    clock = asyncio.get_running_loop().time
    began = clock()
    await store.put(name, data)
    written = clock()
    found = await store.persist(lambda: store.boxes[1].get(store.folder + name))
    read = clock()
    with memoryview(found if found is not None else b"") as view:
        if view != data:
            raise Fault(f"a payload of {nbytes} bytes came back as {_shown(view)}")
    await store.delete([name])
    up, down = (nbytes / 1e6 / max(span, 1e-9) for span in (written - began, read - written))
    return f"{nbytes / 2**20:g} MiB: {shown_rate(up)} MB/s up, {shown_rate(down)} MB/s down"


def _same(found: Sequence[str], expected: Sequence[str], when: str) -> None:
    """Raise ``Fault`` unless a listing has exactly the expected keys, in order."""
    missing, extra = set(expected) - set(found), set(found) - set(expected)
    if missing:
        lacks = f"lacks {len(missing)} of {len(expected)} keys"
        raise Fault(f"a listing {when} {lacks}, such as {min(missing)!r}")
    if extra:
        raise Fault(f"a listing {when} has {min(extra)!r}, which is not there")
    if list(found) != list(expected):
        raise Fault(f"a listing {when} is out of order, or has keys twice")


def _shown(found: bytes | memoryview | None) -> str:
    return "nothing" if found is None else f"{memoryview(found).nbytes} bytes, not the same"
