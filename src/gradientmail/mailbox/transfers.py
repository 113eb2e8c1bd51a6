"""Downloads an object from a bucket, a large one in parallel ranges.

The caller's event loop coordinates, and each request runs on one of the mailbox's threads. A
transfer queues no more parts than there are bulk threads, so that two transfers share the link.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Buffer, Callable, Iterable
from contextlib import suppress
from functools import partial

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import POOLED_BYTES, check_size, size_limit
from gradientmail.mailbox.bucket import Bucket
from gradientmail.mailbox.download import Download, current_download
from gradientmail.mailbox.names import name_of
from gradientmail.mailbox.parts import WHOLE_BYTES, cut, named_hash
from gradientmail.utils.buffers import HOST, Take


class ObjectChanged(MailboxUnavailable):
    """The object was deleted or replaced during its download."""


async def read_object(bucket: Bucket, key: str) -> Buffer | None:
    """``Mailbox.get`` of ``key``."""
    name = name_of(bucket.base, key)
    allocate = current_download().take or HOST.take
    limit = size_limit.get()

    def take(nbytes: int) -> memoryview:
        return allocate(check_size(key, nbytes, limit)) if nbytes else memoryview(b"")

    attempt = partial(_fetch, bucket, name, take, bulk=bool(named_hash(name)))
    try:
        found = await attempt()
    except ObjectChanged:
        found = await attempt()
    if found is None:
        return None
    return found.toreadonly() if found.nbytes >= POOLED_BYTES else bytes(found)


async def _fetch(bucket: Bucket, name: str, take: Take, *, bulk: bool) -> memoryview | None:
    """Download an object into a buffer from ``take``; None if it is missing.

    The first request asks for ``WHOLE_BYTES``, and its headers give the object's size. Any further
    ranges are fetched in parallel with it, straight into the buffer. A later attempt at the same
    download requests only the missing ranges. After ``ObjectChanged``, the caller starts over.
    """
    download = current_download()
    loop = asyncio.get_running_loop()
    buffer = download.buffer
    if buffer is not None:
        await _fetch_ranges(bucket, name, buffer, download, with_first=True)
        return buffer
    allocated: asyncio.Future[tuple[memoryview, str]] = loop.create_future()

    def fetch_first() -> memoryview | None:
        found = bucket.open(name, 0, WHOLE_BYTES)
        if found is None:
            return None
        try:
            whole = take(found.total)
        except BaseException:  # for example, the object exceeds the caller's size limit
            found.body.close()
            raise
        if found.stop < found.total:
            with suppress(RuntimeError):  # the event loop is closed, so nobody waits
                loop.call_soon_threadsafe(allocated.set_result, (whole, found.etag))
        bucket.fill(name, found, whole[: found.stop])
        return whole

    first = asyncio.wrap_future(bucket.lanes.submit(fetch_first, bulk=bulk))
    try:
        await asyncio.wait((first, allocated), return_when=asyncio.FIRST_COMPLETED)
        if allocated.done():
            buffer, download.etag = allocated.result()
            download.buffer = buffer
            download.parts = {}
            first.add_done_callback(partial(_note_first, download.parts))
            await _fetch_ranges(bucket, name, buffer, download, with_first=False)
        return await first
    except MailboxUnavailable:
        await asyncio.wait([first])  # the first range may still arrive, for the next attempt
        raise
    finally:
        first.cancel()
        del first  # its error refers to this frame; that cycle would keep the payload alive


def _note_first(parts: dict[int, int], first: asyncio.Future[memoryview | None]) -> None:
    if not first.cancelled() and first.exception() is None:
        parts[0] = WHOLE_BYTES


async def _fetch_ranges(
    bucket: Bucket, name: str, buffer: memoryview, download: Download, *, with_first: bool
) -> None:
    """Fetch the ranges that ``download`` lacks."""
    etag = download.etag

    def read(start: int, stop: int) -> bool:
        found = bucket.open(name, start, stop)
        if found is None:
            return False
        if (found.etag, found.stop, found.total) != (etag, stop, buffer.nbytes):
            found.body.close()
            return False
        bucket.fill(name, found, buffer[start:stop])
        return True

    async def receive(piece: tuple[int, int]) -> None:
        start, stop = piece
        is_unchanged = await bucket.lanes.run(read, start, stop, bulk=True)
        if not is_unchanged:
            download.buffer = None
            raise ObjectChanged(f"{name!r} in {bucket.where} was replaced while it was read")
        download.parts[start] = stop - start

    pieces = [(0, WHOLE_BYTES)] if with_first else []
    for start, stop in cut(buffer.nbytes - WHOLE_BYTES, bucket.lanes.bulk_width):
        pieces.append((WHOLE_BYTES + start, WHOLE_BYTES + stop))
    missing = [(start, stop) for start, stop in pieces if start not in download.parts]
    await side_by_side(receive, missing, bucket.lanes.bulk_width)


def _has_succeeded(call: asyncio.Future[None]) -> bool:
    return not call.exception()


async def side_by_side[T](
    work: Callable[[T], Awaitable[None]], items: Iterable[T], width: int
) -> None:
    """Call ``work`` for each item, up to ``width`` at a time.

    A call that raises ``MailboxUnavailable`` while others run is repeated later. The limit then
    drops to the number of calls still running. Each success raises it by one, up to ``width``. The
    work thus adapts to the number of connections that the store allows. Any other failure cancels
    the rest, and is raised.
    """
    waiting = deque(items)
    allowed = width
    running: dict[asyncio.Future[None], T] = {}
    try:
        while waiting or running:
            while waiting and len(running) < allowed:
                item = waiting.popleft()
                running[asyncio.ensure_future(work(item))] = item
            await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            # Handle failures first: a failure is retried only while ``running`` holds another call.
            call = min(filter(asyncio.Future.done, running), key=_has_succeeded)
            item = running.pop(call)
            if running and isinstance(call.exception(), MailboxUnavailable):
                waiting.appendleft(item)
                allowed = len(running)
            else:
                call.result()
                allowed = min(allowed + 1, width)
    finally:
        for call in running:
            call.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        running.clear()
        call = None  # an error refers to this frame; that cycle would keep the payload alive
