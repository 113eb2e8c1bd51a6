"""Read-only access to a mailbox, for verification and other tools."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Buffer, Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import MANIFEST_LIMIT, expect_key
from gradientmail.errors import ProtocolError
from gradientmail.mailbox.base import Mailbox, Unreadable, get_at_most
from gradientmail.mailbox.retrying import optional_reads
from gradientmail.node.records import ExtendedExchange, ExtendedRound, ExtendedSnapshot
from gradientmail.utils.clock import inline

AT_ONCE = 64
"""This many small objects are requested at once, to hide the latency of a distant store."""
AHEAD = 1024
"""While one read is being retried, up to this many later ones are made."""
VERIFIED_PREFIXES = (
    layout.MANIFEST,
    layout.ROUNDS,
    layout.SNAPSHOTS,
    layout.CLAIMS,
    layout.LEASES,
    layout.BLOBS,
)
"""The prefixes of all keys that are verified."""


class FrozenMailbox:
    """A read-only mailbox whose objects come from a mapping."""

    def __init__(self, objects: Mapping[str, Buffer]) -> None:
        """``objects`` is not copied."""
        self._objects = objects

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Raise ``TypeError``."""
        del data
        raise TypeError(f"a frozen mailbox is read-only; cannot put {key!r}")

    async def get(self, key: str, /) -> Buffer | None:
        """Return the object under ``key``, or None if there is none."""
        return self._objects.get(key)

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        """The keys that begin with ``prefix`` and sort after ``after``."""
        return sorted(key for key in self._objects if key.startswith(prefix) and key > after)

    async def delete(self, keys: Iterable[str], /) -> None:
        """Raise ``TypeError``."""
        raise TypeError(f"a frozen mailbox is read-only; cannot delete {list(keys)!r}")


def memory(nbytes: int) -> memoryview:
    """Allocate a buffer of ``nbytes`` zeros, outside any pool."""
    return memoryview(bytearray(nbytes))


def payloads_in(mailbox: Mailbox) -> PayloadCache:
    """The payloads of ``mailbox``, for a tool that hashes on the calling thread."""
    return PayloadCache(mailbox, offload=inline, take=memory)


async def read_concurrently[K, V](
    wanted: Iterable[K], read: Callable[[K], Awaitable[V]]
) -> AsyncGenerator[tuple[K, V]]:
    """Yield each item with the result of ``read``, in order, with ``AT_ONCE`` reads at a time."""
    ahead: deque[tuple[K, asyncio.Future[V]]] = deque()
    slots = asyncio.Semaphore(AT_ONCE)
    try:
        for item in wanted:
            await slots.acquire()
            task = asyncio.ensure_future(read(item))
            task.add_done_callback(lambda _: slots.release())
            ahead.append((item, task))
            while ahead and (ahead[0][1].done() or len(ahead) == AHEAD):
                first, task = ahead.popleft()
                yield first, await task
        while ahead:
            first, task = ahead.popleft()
            yield first, await task
    finally:
        for _, task in ahead:
            task.cancel()
        await asyncio.gather(*(task for _, task in ahead), return_exceptions=True)


async def all_keys(mailbox: Mailbox) -> Sequence[str]:
    """All keys, sorted. If the root cannot be listed, only the keys in the run's own folders.

    A folder may be unreadable. And MinIO lists ``a/`` as empty if there is an object ``a``.
    """
    with suppress(PermissionError):
        keys = await mailbox.list("")
        if keys:
            return keys
    found = set[str]()
    with suppress(ProtocolError):  # it is too large
        if await get_at_most(mailbox, layout.MANIFEST, MANIFEST_LIMIT) is not None:
            found.add(layout.MANIFEST)
    for prefix in VERIFIED_PREFIXES:
        found.update(await mailbox.list(prefix))
    return sorted(found)


async def read_round(exchange: ExtendedExchange, number: int) -> ExtendedRound | None:
    """Read a round's record; None if it is missing. Raises ``ProtocolError`` if it is damaged.

    A record also counts as damaged if the store fails on it alone.
    """
    with suppress(Unreadable):
        return await exchange.round(number)
    await exchange.manifest()  # raises in an outage, or waits for its end
    try:
        with optional_reads():
            return await exchange.round(number)
    except Unreadable as error:
        raise ProtocolError(str(error)) from None


async def sound_round(exchange: ExtendedExchange, number: int) -> ExtendedRound | None:
    """Read a round's record; None if it is missing, damaged, or the store fails on it alone."""
    try:
        return await read_round(exchange, number)
    except ProtocolError:
        return None


async def with_unlisted(
    exchange: ExtendedExchange, numbers: Sequence[int], first: int, last: int
) -> list[int]:
    """Add the rounds that closed during the listing. A folder may list only some of those."""
    found = set(numbers)
    for number in range(last, first - 1, -1):
        if number not in found and not await exchange.readable_round(number):
            break
        found.add(number)
    return sorted(found)


async def read_snapshot(
    exchange: ExtendedExchange, number: int, learner: str
) -> ExtendedSnapshot | None:
    """A snapshot record; None if it is missing or invalid."""
    raw = await exchange.snapshot(number, learner)
    if raw is None:
        return None
    try:
        record = ExtendedSnapshot.from_bytes(raw)
        return expect_key(record, layout.snapshot_key(number, learner))
    except ProtocolError:
        return None
