"""The checks of a store. Each returns what it saw, or raises ``BrokenGuarantee``."""

import asyncio
import hashlib
import os
from collections.abc import Sequence

from gradientmail.commands.stores.trial import StoreTrial
from gradientmail.events.base import shown_rate

RACES = 6
RACERS = 16
"""In each race, this many writers try to create one object."""
AT_ONCE = 16


class BrokenGuarantee(Exception):
    """The store has broken a guarantee of ``Mailbox``."""

    def __init__(
        self,
        detail: str,
        advice: str = "do not put a run here: use AWS S3, Google Cloud Storage, Azure, "
        "Cloudflare R2, MinIO or SeaweedFS in a current version, or a folder that ssh reaches",
    ) -> None:
        super().__init__(detail)
        self.advice = advice


async def reachable(store: StoreTrial) -> str:
    """The store answers."""
    if await store.get("nothing") is not None:
        raise BrokenGuarantee("an object with a new random name already exists")
    return "it answers"


async def read_and_write(store: StoreTrial) -> str:
    """The credentials allow put, get, list and delete."""
    for data in (b"{}", b""):
        name = f"write-{len(data)}"
        is_created = await store.put(name, data)
        if not is_created:
            raise BrokenGuarantee(f"creating a new object of {len(data)} bytes was refused")
        found = await store.get(name)
        if found != data:
            raise BrokenGuarantee(f"an object of {len(data)} bytes came back as {_shown(found)}")
        await store.list("write-")
        await store.delete([name])
    return "put, get, list and delete are allowed"


async def create_once(store: StoreTrial) -> str:
    """An object is created only once, by writers in sequence and by racing ones."""
    await store.put("once", b"first")
    is_created_again = await store.put("once", b"second", store.reader)
    if is_created_again or await store.get("once") != b"first":
        raise BrokenGuarantee("an existing object was overwritten")
    writers = (store.writer, store.reader)
    for race in range(RACES):
        name = f"race/{race}"
        failures = len(store.failures)
        bodies = [b"%d by %d " % (race, racer) * 40 for racer in range(RACERS)]
        created = await asyncio.gather(
            *(store.put(name, body, writers[racer % 2]) for racer, body in enumerate(bodies))
        )
        winners = [body for body, won in zip(bodies, created, strict=True) if won]
        # A failed attempt may have created the object, and then nobody is told.
        if len(winners) > 1 or (not winners and len(store.failures) == failures):
            raise BrokenGuarantee(
                f"{len(winners)} of {RACERS} concurrent writers were told that they had created "
                "the object"
            )
        if await store.get(name) not in (winners or bodies):
            raise BrokenGuarantee(
                "the object does not hold the bytes of the writer that created it"
            )
    return f"{RACES} races of {RACERS}, one winner each"


async def read_after_write(store: StoreTrial) -> str:
    """Another reader sees a new object at once, even if it has just found the key missing."""
    for number in range(10):
        name = f"read/{number:03d}"
        data = os.urandom(100)
        if await store.get(name) is not None:
            raise BrokenGuarantee("the store returned an object that nobody wrote")
        await store.put(name, data)
        found = await store.get(name)
        if found != data:
            raise BrokenGuarantee(
                f"another reader got {_shown(found)} instead of the {len(data)} bytes just written",
                "nodes would wait for objects that already exist. Turn off caches between the "
                "nodes and the store (a CDN, NFS attribute caches: mount with lookupcache=none), "
                "or use another store",
            )
    return "seen at once by another reader"


async def list_after_write(store: StoreTrial) -> str:
    """Listings reflect writes and deletions at once."""
    expected: list[str] = []
    for number in range(10):
        expected.append(f"list/{number:03d}")
        await store.put(expected[-1], b"x")
        _expect_keys(sorted(await store.list("list/")), expected, "after a write")
    while expected:
        middle = expected.pop(len(expected) // 2)
        await store.delete([middle])
        _expect_keys(sorted(await store.list("list/")), expected, "after a deletion")
    return "listings follow writes and deletions at once"


async def ordered(store: StoreTrial) -> str:
    """Listings are complete and in byte order, and they honor ``after``."""
    # No two names differ only in case, because macOS, SMB and exFAT ignore case.
    names = [f"order/{name}" for name in ("a/b", "a-b", "a.b", "a0", "C", "b/1", "b/10", "b/9")]
    for name in names:
        await store.put(name, b"x")
    for start in ("", *names, "order/a", "order/b/2", "order/", "order/z"):
        expected = sorted(name for name in names if name > start)
        _expect_keys(await store.list("order/", after=start), expected, f"after {start!r}")
    return "complete, in byte order, starts after a given key"


async def many_keys(store: StoreTrial, count: int) -> str:
    """A listing of several pages is complete, and one call can delete all of its keys."""
    names = sorted(f"many/{number:05d}" for number in range(count))
    unwritten = iter(names)

    async def write() -> None:
        for name in unwritten:
            await store.put(name, b"")

    await asyncio.gather(*(write() for _ in range(AT_ONCE)))
    _expect_keys(await store.list("many/"), names, f"of {count} keys")
    _expect_keys(
        await store.list("many/", after=names[count // 2]), names[count // 2 + 1 :], "of half"
    )
    await store.delete([*names, "many/that was never there"])
    _expect_keys(await store.list("many/"), [], "after they were deleted")
    if await store.get(names[0]) is not None:
        raise BrokenGuarantee("a deleted object can still be read")
    return f"{count} keys listed and deleted"


async def large_object(store: StoreTrial, nbytes: int) -> str:
    """A payload comes back unchanged."""
    data = os.urandom(nbytes)
    clock = asyncio.get_running_loop().time
    name = f"blobs/{hashlib.sha256(data).hexdigest()}.safetensors"
    began = clock()
    await store.put(name, data)
    written = clock()
    found = await store.get(name)
    read = clock()
    if found != data:
        raise BrokenGuarantee(f"a payload of {nbytes} bytes came back as {_shown(found)}")
    await store.delete([name])
    up = nbytes / 1e6 / max(written - began, 1e-9)
    down = nbytes / 1e6 / max(read - written, 1e-9)
    return f"{nbytes / 2**20:g} MiB: {shown_rate(up)} MB/s up, {shown_rate(down)} MB/s down"


def _expect_keys(found: Sequence[str], expected: Sequence[str], when: str) -> None:
    """Raise ``BrokenGuarantee`` unless a listing has exactly the expected keys, in order."""
    if missing := set(expected) - set(found):
        lacks = f"lacks {len(missing)} of {len(expected)} keys"
        raise BrokenGuarantee(f"a listing {when} {lacks}, such as {min(missing)!r}")
    if extra := set(found) - set(expected):
        raise BrokenGuarantee(f"a listing {when} has {min(extra)!r}, which does not belong there")
    if list(found) != list(expected):
        raise BrokenGuarantee(f"a listing {when} is not in byte order, or has keys twice")


def _shown(found: memoryview | None) -> str:
    return "nothing" if found is None else f"{found.nbytes} other bytes"
