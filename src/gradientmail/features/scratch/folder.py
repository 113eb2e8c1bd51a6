"""Offloads payloads to a scratch folder on disk. If that fails, the node warns and uses RAM."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import cast, override

from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.syncer.memory import Memory
from gradientmail.events import Event, ScratchFailed
from gradientmail.events.reporting import is_due
from gradientmail.features.scratch.budget import Budget, Where, place_buffers, temporary_folder
from gradientmail.features.scratch.mapped_files import MappedFiles, is_mapped
from gradientmail.utils.buffers import SMALL, BufferPool
from gradientmail.utils.clock import Clock, Flag, MonotonicClock, Offload, wait_or_sleep

TIMEOUT_SECONDS = 20.0
"""A disk call times out after this many seconds, plus the time that its bytes would take at the
rate ``SLOWEST_DISK``."""
SLOWEST_DISK = 20e6
"""The slowest read or write rate expected of the scratch folder, in bytes per second."""


async def open_scratch(
    budget: Budget,
    where: Where,
    *,
    memory: Callable[[int], memoryview],
    gives_way: Callable[[], bool],
    emit: Callable[[Event], None],
) -> tuple[Memory, Memory]:
    """Choose a session's two ``Memory`` objects, and report how much RAM they need.

    The first is for the node's state. The second is for the deltas of large rounds, which "auto"
    puts into files even if the model is small.
    """

    def place(where: Where) -> tuple[MappedFiles | None, MappedFiles | None, list[Event]]:
        files, events = place_buffers(budget, where)
        folder = temporary_folder() if where == "auto" and files is None else None
        overflow = MappedFiles(folder) if folder else files
        return files, overflow, events

    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            files, overflow_files, events = await asyncio.to_thread(place, where)
    except TimeoutError:
        folder = "$TMPDIR" if where == "auto" else str(where)
        emit(ScratchFailed(folder=folder, error="it does not answer"))
        files, overflow_files, events = place(None)
    for event in events:
        emit(event)
    ram = Memory(memory)
    if overflow_files is None:
        return ram, ram
    overflow_files.gives_way = gives_way
    offload = cast("Offload", asyncio.to_thread)
    clock = MonotonicClock()
    opened = Scratch(overflow_files, memory=memory, clock=clock, offload=offload, emit=emit)
    return (opened, opened) if files else (ram, opened)


class Scratch(Memory):
    """A ``Memory`` that saves RAM by keeping payloads in memory-mapped files in a scratch folder.

    If the disk fails or is too slow, it emits ``ScratchFailed`` and falls back to RAM.
    """

    def __init__(
        self,
        files: MappedFiles,
        *,
        memory: Callable[[int], memoryview],
        clock: Clock,
        offload: Offload,
        emit: Callable[[Event], None],
    ) -> None:
        """``memory`` supplies buffers when files cannot; ``offload`` runs the disk calls."""
        super().__init__(memory)
        self._files = files
        self._clock = clock
        self._offload = offload
        self._emit = emit
        self._working = BufferPool(allocate=files.blank)
        self._failures = 0
        self._works = True
        """Whether the newest call succeeded in time."""
        self._overdue: Flag | None = None
        """Set when the last timed-out call finally ends. No new call begins before that."""

    @override
    async def copy(self, buffer: memoryview) -> memoryview:
        """Return a read-only copy of ``buffer`` in a file, or ``buffer`` if the folder fails."""
        if is_mapped(buffer):
            return buffer
        return await self._attempt(partial(self._files.copy, buffer), buffer.nbytes) or buffer

    @override
    async def set_aside(self, payload: Payload) -> bool:
        """Move a payload into a file; return whether it is in one now. Older views stay valid."""
        buffer = payload.buffer
        copied = await self.copy(buffer)
        if copied is not buffer:
            payload.buffer = copied
            payload.is_exclusive = False
        return is_mapped(payload.buffer)

    @override
    async def blank(self, nbytes: int) -> memoryview | None:
        """A writable, paged-in buffer in its own file; None if the folder cannot provide one."""
        if not self._files.writable:
            return None
        buffer = await self._attempt(partial(self._files.blank, nbytes), nbytes)
        return buffer if buffer and await self.page_in(buffer, write=True) else None

    @override
    async def page_in(self, buffer: memoryview, *, write: bool = False) -> bool:
        """Page ``buffer`` in from the disk. If this returns False, the buffer must not be used."""

        def work() -> memoryview:
            self._files.page_in(buffer, write=write)
            return buffer

        return not is_mapped(buffer) or await self._attempt(work, buffer.nbytes) is not None

    @override
    def take(self, nbytes: int) -> memoryview:
        """Return a buffer for the work of one round, from a pool of files if possible."""
        if self._works and self._files.writable and nbytes >= SMALL:
            with suppress(OSError):  # the next ``_attempt`` will fail too, and report the error
                return self._working.take(nbytes)
        return super().take(nbytes)

    @override
    def trim(self) -> None:
        """Release the files that ``take`` keeps for reuse."""
        self._working = BufferPool(allocate=self._files.blank)

    async def _attempt(self, work: Callable[[], memoryview], nbytes: int) -> memoryview | None:
        """The result of ``work``; None if it fails or takes too long for ``nbytes``."""
        if self._overdue is not None and not self._overdue.is_set():
            return None
        ended = Flag()
        max_wait = TIMEOUT_SECONDS + nbytes / SLOWEST_DISK
        call = asyncio.ensure_future(self._outcome(work))
        call.add_done_callback(lambda _: ended.set())
        if await wait_or_sleep(self._clock, max_wait, ended):
            outcome = call.result()
        else:
            self._overdue = ended
            outcome = f"too slow, no answer for {max_wait:.0f} s"
        self._works = not isinstance(outcome, str)
        if not isinstance(outcome, str):
            return outcome
        self._failures += 1
        if is_due(self._failures):
            folder = str(self._files.folder)
            self._emit(ScratchFailed(folder=folder, error=outcome, times=self._failures))
        return None

    async def _outcome(self, work: Callable[[], memoryview]) -> memoryview | str:
        """Return the result, or the error as text. The error itself would keep buffers alive."""
        try:
            return await self._offload(work)
        except Exception as error:  # a failure of the folder must never stop the node
            return getattr(error, "strerror", None) or repr(error)
