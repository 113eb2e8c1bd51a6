"""Uploads and downloads large objects in parallel parts.

The caller's event loop coordinates, and each request runs on one of the mailbox's threads. A
transfer queues no more parts than there are bulk threads, so that two transfers share the link.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.download import Download, current_download
from gradientmail.mailbox.s3.errors import Meaning
from gradientmail.mailbox.s3.parts import WHOLE_BYTES, cut
from gradientmail.mailbox.s3.requests import Requests
from gradientmail.runtime.lanes import Lanes

CLEANUP_SECONDS = 60.0
"""Seconds to wait for the running parts of a cancelled upload before aborting it."""
ABORT_PAUSES_SECONDS = (1.0, 4.0, 15.0, 60.0)
"""Seconds between tries to abort an upload, whose parts are billed until then."""

type Take = Callable[[int], memoryview]


async def send(
    lanes: Lanes,
    requests: Requests,
    name: str,
    view: memoryview,
    abandoned: threading.Event,
    *,
    condition: bool,
) -> bool:
    """Create an object in parts; False when it exists.

    After a failure or a cancellation the upload is aborted, if the store can be reached. Without
    ``condition``, the later of two simultaneous writers replaces the object.
    """
    if await lanes.run(requests.exists, name):
        return False
    pieces = cut(view.nbytes, lanes.bulk_width)
    parts: list[Any] = [None] * len(pieces)
    upload = await lanes.run(requests.begin, name)
    running: set[Future[Any]] = set()

    async def one(index: int) -> None:
        start, stop = pieces[index]
        future = lanes.submit(
            requests.put_part, name, upload, index + 1, view[start:stop], abandoned, bulk=True
        )
        running.add(future)
        try:
            parts[index] = await asyncio.wrap_future(future)
        finally:
            if future.done():  # a failed part's error refers to the payload
                running.discard(future)
            del future

    try:
        await side_by_side(one, range(len(pieces)), lanes.bulk_width)
        complete = partial(requests.complete, condition=condition)
        made = await lanes.run(complete, name, upload, parts, abandoned)
    except BaseException:
        abandoned.set()
        lanes.submit(_give_up, lanes, requests, name, upload, running)
        raise
    if not made:
        lanes.submit(_give_up, lanes, requests, name, upload, running)
    return made


def _give_up(
    lanes: Lanes, requests: Requests, name: str, upload: str, running: set[Future[Any]]
) -> None:
    """Abort an upload after its running parts end: a part that landed later would stay forever."""
    wait([part for part in tuple(running) if part.running()], CLEANUP_SECONDS)
    _abort(lanes, partial(requests.abort, name, upload), ABORT_PAUSES_SECONDS)


def _abort(lanes: Lanes, attempt: Callable[[], bool], pauses: Sequence[float]) -> None:
    """Call ``attempt``, and retry it after each of ``pauses`` until it returns True.

    The pauses run on a daemon timer, so that they delay neither other calls nor the process's exit.
    """
    if not attempt() and pauses:
        timer = threading.Timer(pauses[0], lanes.submit, (_abort, lanes, attempt, pauses[1:]))
        timer.daemon = True
        timer.start()


class Changed(Exception):
    """The object was deleted or replaced during a download."""


async def fetch(
    lanes: Lanes, requests: Requests, name: str, take: Take, *, bulk: bool
) -> memoryview | None:
    """Download an object into a buffer from ``take``; None if it is missing.

    The first request asks for ``WHOLE_BYTES``, and its headers give the object's size. Any further
    ranges are fetched in parallel with it, straight into the buffer. A later attempt at the same
    download requests only the missing ranges. Raises ``Changed`` if the caller must start over.
    """
    download = current_download()
    if download.buffer is not None:
        buffer = download.buffer
        await _fetch_missing(lanes, requests, name, buffer, download, with_first=True)
        return buffer
    loop = asyncio.get_running_loop()
    announced: asyncio.Future[tuple[memoryview, str | None]] = loop.create_future()

    def announce(buffer: memoryview, etag: str | None) -> None:
        with suppress(RuntimeError):  # the loop is closed, so nobody waits
            loop.call_soon_threadsafe(announced.set_result, (buffer, etag))

    first = asyncio.ensure_future(
        lanes.run(_fetch_first, requests, name, take, announce, bulk=bulk)
    )
    try:
        await asyncio.wait((first, announced), return_when=asyncio.FIRST_COMPLETED)
        if announced.done():
            buffer, download.etag = announced.result()
            download.buffer, download.parts = buffer, dict[int, int]()
            first.add_done_callback(partial(_note_first, download.parts))
            await _fetch_missing(lanes, requests, name, buffer, download, with_first=False)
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


async def _fetch_missing(
    lanes: Lanes,
    requests: Requests,
    name: str,
    buffer: memoryview,
    download: Download,
    *,
    with_first: bool,
) -> None:
    get_range = partial(requests.get_range, total=buffer.nbytes, etag=download.etag)

    async def one(piece: tuple[int, int]) -> None:
        start, stop = piece
        if not await lanes.run(get_range, name, buffer[start:stop], start, bulk=True):
            download.buffer = None
            raise Changed
        download.parts[start] = stop - start

    pieces = [(0, WHOLE_BYTES)] if with_first else []
    for start, stop in cut(buffer.nbytes - WHOLE_BYTES, lanes.bulk_width):
        pieces.append((WHOLE_BYTES + start, WHOLE_BYTES + stop))
    missing = [piece for piece in pieces if piece[0] not in download.parts]
    await side_by_side(one, missing, lanes.bulk_width)


def _fetch_first(
    requests: Requests,
    name: str,
    take: Take,
    announce: Callable[[memoryview, str | None], None],
) -> memoryview | None:
    found = requests.open(name, WHOLE_BYTES)
    if found is Meaning.EMPTY:
        return memoryview(b"")
    if isinstance(found, Meaning):
        return None
    try:
        buffer = take(found.total)
    except BaseException:  # for example, the object exceeds the caller's size limit
        found.body.close()
        raise
    if found.stop < found.total:
        announce(buffer, found.etag)
    requests.fill(name, found, buffer[: found.stop])
    return buffer


async def side_by_side[T](
    work: Callable[[T], Awaitable[None]], items: Iterable[T], width: int
) -> None:
    """Call ``work`` for each item, up to ``width`` at a time.

    A call that raises ``MailboxUnavailable`` while others run is repeated later. The limit then
    drops to the number of calls still running. Each success raises it by one, up to ``width``. The
    work thus adapts to the number of connections that the store allows. Any other failure cancels
    the rest, and is raised.
    """
    waiting, allowed = deque(items), width
    running: dict[asyncio.Future[None], T] = {}
    try:
        while waiting or running:
            while waiting and len(running) < allowed:
                item = waiting.popleft()
                running[asyncio.ensure_future(work(item))] = item
            await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            # Handle failures first: a failure is retried only while ``running`` holds another call.
            call = min(filter(asyncio.Future.done, running), key=lambda one: not one.exception())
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
