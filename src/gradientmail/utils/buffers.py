"""A pool that keeps memory and reuses it for large buffers.

Writing to fresh pages costs several times as much as writing to *warm* ones, which are already
faulted in. So the pool reuses warm pages, even for a buffer of another size. It never holds more
host memory than was in use at its peak.

A buffer returns to the pool by itself when its last view is gone. Slices and tensors count as
views, even if only a store or a cancelled upload holds them. A buffer cannot be returned
explicitly, so the pool never reuses one that is still being read.
"""

import contextlib
import mmap
import sys
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterator
from inspect import currentframe
from itertools import count
from traceback import walk_stack
from weakref import ref

from gradientmail.utils.fork_safety import lock_over_forks

PAGE = mmap.PAGESIZE
SMALL = 2**16
"""Buffers below this many bytes are not pooled."""
GRAIN = max(PAGE, 2**16)
"""Host memory is handed out in multiples of this many bytes, so that payloads whose headers differ
slightly in length can reuse each other's memory."""
ADDRESS_SPACE = 2**34
"""Bytes of address space reserved at a time. Pages take memory only once they are touched."""
TURNS = 2
"""Idle memory is released if it stays unused while the pool hands out this multiple of the pool's
total size."""


RELEASE_BYTES = 2**24
"""One call releases at most this many bytes to the system, because the call holds the GIL."""
RELEASE_ADVICE = mmap.MADV_FREE if sys.platform == "darwin" else getattr(mmap, "MADV_DONTNEED", 0)
"""The ``madvise`` option that frees pages. On macOS ``MADV_DONTNEED`` frees none."""

type Take = Callable[[int], memoryview]
"""Returns a writable buffer of exactly the given size in bytes, as ``BufferPool.take`` does."""


class _Ranges:
    """A set of offsets, stored as one sorted list of the starts and stops (edges) of its ranges.

    An offset is in the set if an odd number of edges lie at or below it.
    """

    def __init__(self, *edges: int) -> None:
        self._edges = list(edges)

    def mark(self, start: int, stop: int, *, inside: bool) -> None:
        """Add a range to the set, or remove it."""
        first = bisect_left(self._edges, start)
        last = bisect_right(self._edges, stop)
        is_inside_before = first % 2 == 1
        is_inside_after = last % 2 == 1
        edges = list[int]()
        if is_inside_before != inside:
            edges.append(start)
        if is_inside_after != inside:
            edges.append(stop)
        self._edges[first:last] = edges

    def within(self, start: int = 0, stop: int = sys.maxsize) -> list[tuple[int, int]]:
        """The ranges in order, clipped to the interval from ``start`` to ``stop``."""
        edges = self._clipped_edges(start, stop)
        return list(zip(edges[::2], edges[1::2], strict=True))

    def count(self, start: int = 0, stop: int = sys.maxsize) -> int:
        """How many offsets between ``start`` and ``stop`` are in the set."""
        edges = self._clipped_edges(start, stop)
        return sum(edges[1::2]) - sum(edges[::2])

    def _clipped_edges(self, start: int, stop: int) -> list[int]:
        first = bisect_right(self._edges, start)
        last = bisect_left(self._edges, stop)
        edges = self._edges[first:last]
        if first % 2 == 1:  # the interval begins inside a range
            edges.insert(0, start)
        if last % 2 == 1:
            edges.append(stop)
        return edges


class _Block:
    """A contiguous block of memory, out of which a ``BufferPool`` cuts its buffers.

    ``gaps`` holds its unused ranges. ``warm`` holds the parts of those gaps that are faulted in.
    """

    def __init__(self, memory: memoryview, mapping: mmap.mmap | None) -> None:
        self.memory = memory
        self.mapping = mapping
        self.gaps = _Ranges(0, memory.nbytes)
        self.warm = _Ranges()

    def mark(self, start: int, stop: int, *, unused: bool) -> None:
        """Mark a range as returned to the pool if ``unused``, or else as handed out."""
        self.gaps.mark(start, stop, inside=unused)
        self.warm.mark(start, stop, inside=unused)

    def carve(self, nbytes: int) -> int | None:
        """Take ``nbytes`` from a gap; return the offset, or None if no gap is large enough.

        It prefers the place with the most warm pages. On a tie it takes the smallest gap, so that
        large gaps stay whole for large buffers.
        """
        places = [
            (-self.warm.count(start, start + nbytes), end - begin, start)
            for begin, end in self.gaps.within()
            if end - begin >= nbytes
            for start in self._starts(begin, end, nbytes)
        ]
        if not places:
            return None
        *_, start = min(places)
        self.mark(start, start + nbytes, unused=False)
        return start

    def _starts(self, begin: int, end: int, nbytes: int) -> Iterator[int]:
        """Yield candidate offsets in a gap: its start, and those at either end of a warm range."""
        yield begin
        for start, stop in self.warm.within(begin, end):
            yield min(start, end - nbytes)
            yield max(stop - nbytes, begin)

    def give_back(self, nbytes: int) -> int:
        """Release up to ``nbytes`` of warm pages to the system; return the bytes released.

        The smallest gaps go first, as they are of least use.
        """
        wanted = nbytes // PAGE * PAGE
        left = wanted
        if not wanted or self.mapping is None or not hasattr(self.mapping, "madvise"):
            return 0
        with contextlib.suppress(OSError):  # a process that locks its memory can release none
            for gap in sorted(self.gaps.within(), key=lambda gap: gap[1] - gap[0]):
                while left:
                    warm = self.warm.within(*gap)
                    if not warm:
                        break
                    begin, end = warm[-1]
                    cold = min(left, end - begin, RELEASE_BYTES)
                    self.mapping.madvise(RELEASE_ADVICE, end - cold, cold)
                    self.warm.mark(end - cold, end, inside=False)
                    left -= cold
        return wanted - left


class _TrackedMemory:
    """Exports views of ``memory``. Each view keeps this object alive."""

    __slots__ = ("__weakref__", "_memory")

    def __init__(self, memory: memoryview) -> None:
        self._memory = memory

    # ``_Checkout`` says why there is no ``__release_buffer__``.
    def __buffer__(self, flags: int, /) -> memoryview:
        return memoryview(self._memory)


def show(memory: memoryview) -> tuple[memoryview, Callable[[], bool]]:
    """Return a read-only view of ``memory``, and a function that tracks the view.

    The function returns True once the view and all views derived from it are gone.
    """
    tracked = _TrackedMemory(memory.toreadonly())
    reference = ref(tracked)
    return memoryview(tracked), lambda: reference() is None


class _Checkout(int):
    """One use of a buffer. When its last view is gone, the memory returns to the pool.

    A checkout is an int without attributes, and is the key of its memoryview in ``_checkouts``. If
    it held the memoryview itself, the cyclic garbage collector could release the memory while
    views of it still exist.
    """

    __slots__ = ()

    def __buffer__(self, flags: int, /) -> memoryview:
        _, memory, *_ = _checkouts[self]
        return memoryview(memory)

    # ``__del__`` is used instead of ``__release_buffer__``. At exit, Python may clear the class
    # while views still exist. It then prints an error for a missing ``__release_buffer__``, but
    # silently skips a missing ``__del__``.
    def __del__(self) -> None:
        if _checkouts is None:  # the program has ended, and the module's names are gone
            return
        pool_reference, _, block, start, stop = _checkouts.pop(self)
        pool = pool_reference()
        if pool is not None:
            # The collector may call this inside ``take``, so only append: locking would deadlock.
            pool._returned.append((block, start, stop))  # noqa: SLF001


_checkouts: dict[int, tuple["ref[BufferPool]", memoryview, _Block, int, int]] = {}
"""Maps each checkout to its pool, its memory, its block, and its start and stop in the block."""
_checkout_numbers = count()


class BufferPool:
    """Hands out buffers of any size, and reuses their memory. Safe to use from several threads."""

    def __init__(self, *, allocate: Take | None = None) -> None:
        """``allocate`` supplies special memory, such as pinned; the default is host memory."""
        self._allocate = allocate
        self._blocks: list[_Block] = []
        self._returned: deque[tuple[_Block, int, int]] = deque()
        self._lock = lock_over_forks()
        self._lent = 0
        """The bytes that are in use."""
        self._most = 0
        """The most bytes that were ever in use."""
        self._taken = 0
        """The bytes handed out in the present interval of ``_give_up_surplus``."""
        self._surplus = 0
        """The bytes that were idle throughout the present interval."""

    def take(self, nbytes: int) -> memoryview:
        """A writable, uninitialized view of exactly ``nbytes`` bytes."""
        if nbytes < SMALL and self._allocate is None:
            return memoryview(bytearray(nbytes))
        grain = PAGE if self._allocate else GRAIN
        grains = (nbytes + grain - 1) // grain
        size = max(grains, 1) * grain
        with self._lock:
            self._collect_returned()
            block, start = self._carve(size)
            self._lent += size
            self._most = max(self._most, self._lent)
            if self._allocate is None:  # release idle pages in excess of the peak use
                self._give_back(max(self._lent + self._idle() - self._most, 0))
            self._give_up_surplus(size)
        number = next(_checkout_numbers)
        memory = block.memory[start : start + nbytes]
        _checkouts[number] = ref(self), memory, block, start, start + size
        return memoryview(_Checkout(number))

    def footprint(self, nbytes: int) -> int:
        """The memory that a buffer of ``nbytes`` takes from the system, for estimates."""
        return nbytes

    def trim(self) -> None:
        """Give all unused memory back to the system."""
        with self._lock:
            self._collect_returned()
            self._give_back(self._idle())

    def _carve(self, size: int) -> tuple[_Block, int]:
        for block in self._blocks:
            start = block.carve(size)
            if start is not None:
                return block, start
        block = _reserve(size) if self._allocate is None else _Block(self._allocate(size), None)
        self._blocks.append(block)
        block.carve(size)
        return block, 0

    def _collect_returned(self) -> None:
        """Mark the ranges of returned buffers as unused."""
        while self._returned:
            block, start, stop = self._returned.popleft()
            block.mark(start, stop, unused=True)
            self._lent -= stop - start

    def _idle(self) -> int:
        return sum(block.warm.count() for block in self._blocks)

    def _give_up_surplus(self, taken: int) -> None:
        """At intervals, return to the system the memory that was idle for the whole interval.

        Intervals are counted in bytes taken, since a payload may take one buffer or a hundred.
        """
        idle = self._idle()
        self._surplus = min(self._surplus, idle) if self._taken else idle
        self._taken += taken
        if self._taken >= TURNS * (self._lent + idle):
            self._taken = 0
            self._give_back(self._surplus)

    def _give_back(self, nbytes: int) -> None:
        for block in reversed(self._blocks):
            released = block.give_back(nbytes)
            nbytes -= released
            if block.mapping is not None:
                continue
            # Special memory can only be released as a whole block.
            is_unused = block.gaps.count() == block.memory.nbytes
            if is_unused and block.memory.nbytes <= nbytes:
                nbytes -= block.memory.nbytes
                self._blocks.remove(block)


def is_inside_take() -> bool:
    """Whether a pool's ``take`` is on this thread's stack, as in a signal handler.

    If so, this thread may hold the pool's lock.
    """
    return any(frame.f_code is BufferPool.take.__code__ for frame, _ in walk_stack(currentframe()))


def _reserve(size: int) -> _Block:
    """Reserve at least ``size`` bytes of address space. Pages are allocated on first touch."""
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _NO_RESERVE
    for nbytes in (max(size, ADDRESS_SPACE), max(size, ADDRESS_SPACE // 64)):
        with contextlib.suppress(OSError, OverflowError):  # a limit on address space
            mapping = mmap.mmap(-1, nbytes, flags=flags)
            return _Block(memoryview(mapping), mapping)
    mapping = mmap.mmap(-1, size, flags=flags)
    return _Block(memoryview(mapping), mapping)


_NO_RESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000 if sys.platform == "linux" else 0)
"""The ``mmap`` flag that reserves no swap. Python defines it from 3.13 on. On Linux for x86 and
Arm, its value is 0x4000."""


HOST = BufferPool()
"""The process's pool of plain host memory, which mailboxes and sessions share."""
