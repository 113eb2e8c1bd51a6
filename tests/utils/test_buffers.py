"""Pooled memory: never handed out while somebody looks at it, handed out again afterwards."""

import ctypes
import gc
import mmap
import runpy
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from itertools import pairwise
from random import Random
from textwrap import dedent, indent
from typing import Any

import pytest
import torch

from gradientmail.utils import buffers
from gradientmail.utils.buffers import GRAIN, PAGE, SMALL, BufferPool, show
from gradientmail.utils.pages import TOUCH_BYTES, touch

BIG = 2 * SMALL


def special(nbytes: int) -> memoryview:
    """What a backend would allocate, pinned memory for example."""
    return memoryview(bytearray(nbytes))


POOLS: list[Callable[[], BufferPool]] = [BufferPool, lambda: BufferPool(allocate=special)]
each_pool = pytest.mark.parametrize("make", POOLS, ids=["host", "special"])


def address(view: memoryview) -> int:
    """Where a writable view lies."""
    return ctypes.addressof(ctypes.c_char.from_buffer(view))


@each_pool
@pytest.mark.parametrize("nbytes", [0, 1, 100, SMALL - 1, SMALL, SMALL + 1, PAGE * 50 + 7])
def test_a_buffer_has_the_size_asked_for_and_can_be_written(
    make: Callable[[], BufferPool], nbytes: int
) -> None:
    view = make().take(nbytes)
    assert view.nbytes == nbytes
    assert not view.readonly
    assert view.format == "B"
    assert view.c_contiguous
    view[:] = bytes([7]) * nbytes
    assert bytes(view) == bytes([7]) * nbytes


@each_pool
def test_memory_is_used_again_when_the_last_view_is_gone(make: Callable[[], BufferPool]) -> None:
    pool = make()
    view = pool.take(BIG)
    where = address(view)
    part = view[100:200]
    tensor = torch.frombuffer(part, dtype=torch.uint8)
    readonly = view.toreadonly()
    for drop in ("view", "part", "readonly", "tensor"):
        other = pool.take(BIG)
        assert address(other) != where, f"handed out before {drop} was dropped"
        del other
        if drop == "view":
            del view
        elif drop == "part":
            del part
        elif drop == "readonly":
            del readonly
        else:
            del tensor
    gc.collect()
    found = {address(buffer) for buffer in [pool.take(BIG) for _ in range(4)]}
    assert where in found


def test_memory_is_used_again_for_a_payload_whose_header_is_a_little_longer() -> None:
    pool = BufferPool()
    view = pool.take(GRAIN * 7 // 2 - 8)
    behind = pool.take(BIG)
    where = address(view)
    del view
    longer = pool.take(GRAIN * 7 // 2 + 8)
    assert address(longer) == where
    assert address(behind) == where + GRAIN * 4


@each_pool
@pytest.mark.parametrize("seed", range(5))
def test_buffers_in_use_never_overlap(make: Callable[[], BufferPool], seed: int) -> None:
    print(f"seed {seed}")
    random = Random(seed)
    pool = make()
    held: dict[int, tuple[memoryview, bytes]] = {}
    for number in range(300):
        if held and random.random() < 0.45:
            view, fill = held.pop(random.choice(list(held)))
            assert bytes(view[:8]) == fill
            assert bytes(view[-8:]) == fill
            del view
            continue
        nbytes = random.choice([random.randrange(8, BIG * 4), BIG, PAGE * 40])
        view = pool.take(nbytes)
        fill = number.to_bytes(8, "little")
        view[:8] = fill
        view[-8:] = fill
        held[number] = (view, fill)
    spans = sorted((address(view), view.nbytes) for view, _ in held.values())
    for (start, nbytes), (following, _) in pairwise(spans):
        assert start + nbytes <= following
    for view, fill in held.values():
        assert bytes(view[:8]) == fill
        assert bytes(view[-8:]) == fill


@each_pool
def test_buffers_in_a_cycle_that_the_collector_breaks_do_no_harm(
    make: Callable[[], BufferPool],
) -> None:
    """As tracebacks and cancelled tasks make them. Once this left released views in the pool."""
    pool = make()
    gc.disable()
    try:
        for round_ in range(15):
            cycle: list[Any] = [pool.take(BIG)[5:]]
            cycle += [cycle[0][1:3], torch.frombuffer(cycle[0], dtype=torch.uint8), cycle]
            del cycle
            if round_ % 3 == 0:
                gc.collect()
            view = pool.take(BIG)
            view[0] = 1
            del view
        gc.collect()
        first = pool.take(BIG)
        second = pool.take(BIG)
        first[:] = b"\1" * BIG
        second[:] = b"\2" * BIG
        assert bytes(first) == b"\1" * BIG
    finally:
        gc.enable()


@each_pool
def test_a_buffer_outlives_its_pool(make: Callable[[], BufferPool]) -> None:
    view = make().take(BIG)
    gc.collect()
    view[:] = b"x" * BIG
    assert bytes(view) == b"x" * BIG
    del view
    gc.collect()


@each_pool
def test_a_pool_in_a_cycle_with_its_buffers_is_collected(make: Callable[[], BufferPool]) -> None:
    lent = len(buffers._checkouts)
    for _ in range(3):
        cycle: list[Any] = [make()]
        ended = weakref.ref(cycle[0])
        cycle += [cycle[0].take(BIG), cycle]
        del cycle
        gc.collect()
        assert ended() is None
        assert len(buffers._checkouts) == lent


@each_pool
def test_several_threads_may_take_buffers_at_once(make: Callable[[], BufferPool]) -> None:
    pool = make()
    errors: list[int] = []

    def work(mark: int) -> None:
        random = Random(mark)
        for _ in range(150):
            views = [pool.take(random.randrange(1, 3) * BIG + random.randrange(PAGE)) for _ in "ab"]
            for view in views:
                view[:16] = bytes([mark]) * 16
                view[-16:] = bytes([mark]) * 16
            ends = [bytes(view[:16]) + bytes(view[-16:]) for view in views]
            if ends != [bytes([mark]) * 32] * 2:
                errors.append(mark)

    threads = [threading.Thread(target=work, args=(mark,)) for mark in range(1, 5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []


def test_the_pool_does_not_grow_while_sizes_recur() -> None:
    calls: list[int] = []

    def allocate(nbytes: int) -> memoryview:
        calls.append(nbytes)
        return special(nbytes)

    pool = BufferPool(allocate=allocate)
    for _ in range(50):
        views = [pool.take(nbytes) for nbytes in (BIG, 3 * BIG, BIG)]
        del views
    assert len(calls) == 3


def test_a_shown_view_is_read_only_and_its_release_can_be_observed() -> None:
    memory = memoryview(bytearray(b"hello"))
    view, ended = show(memory)
    part = view[1:3]
    assert view.readonly
    assert bytes(part) == b"el"
    assert not ended()
    del view
    assert not ended()
    del part
    assert ended()
    memory[0] = 0  # the owner's own view is as it was


def test_a_shown_view_may_outlive_its_class_without_an_error() -> None:
    """At the interpreter's end all may go at once, the class before the view."""
    script = (
        "from gradientmail.utils import buffers\n"
        "view, _ = buffers.show(memoryview(bytearray(9)))\n"
        "buffers._TrackedMemory.held = [view]\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=110
    )
    assert done.stderr == ""


# Each leaves a view of pooled memory to the interpreter's last collections.
ENDS = {
    "an error with a cause": (
        """
        try:
            raise OSError("full")
        except OSError as error:
            kept = error
            raise RuntimeError("so it is") from kept
        """,
        "RuntimeError: so it is",
    ),
    "an error that is its own cause": (
        """
        error = OSError("full")
        raise error from error
        """,
        "OSError: full",
    ),
    "errors that cause each other": (
        """
        first, second = OSError("first"), OSError("second")
        first.__cause__, second.__cause__ = second, first
        raise first
        """,
        "OSError: first",
    ),
    "an error without a readable traceback": (
        """
        class Odd(Exception):
            __traceback__ = property(lambda self: 1 / 0)
        raise Odd("odd")
        """,
        "Odd: odd",
    ),
    "a cycle": ("HOST.held = [HOST, view]", ""),
}


@pytest.mark.parametrize(("body", "last_line"), ENDS.values(), ids=ENDS)
@pytest.mark.one_case
def test_a_program_ends_as_it_would_without_the_package(body: str, last_line: str) -> None:
    script = (
        "from gradientmail.utils.buffers import HOST\n"
        "def work():\n"
        "    view = HOST.take(2**20)\n" + indent(dedent(body), "    ") + "\nwork()\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False, timeout=60
    )
    assert done.returncode == bool(last_line)
    assert done.stderr.rstrip().endswith(last_line) if last_line else not done.stderr
    assert "Exception ignored" not in done.stderr


def warm_bytes(pool: BufferPool) -> int:
    """Idle memory that has pages."""
    with pool._lock:
        pool._collect_returned()
        return pool._idle()


def test_idle_memory_stays_warm_however_many_small_buffers_are_taken() -> None:
    """A payload may be decoded into hundreds: the large buffer of the next round must stay."""
    pool = BufferPool()
    views = [pool.take(100 * BIG), pool.take(100 * BIG)]
    del views
    for _ in range(150):
        pool.take(SMALL)
    assert warm_bytes(pool) == 200 * BIG


def test_memory_that_nobody_needs_for_long_is_given_back() -> None:
    pool = BufferPool()
    views = [pool.take(100 * BIG), pool.take(BIG)]
    del views
    assert warm_bytes(pool) == 101 * BIG
    for _ in range(4 * 101):
        pool.take(BIG)
    assert warm_bytes(pool) == BIG


@pytest.mark.parametrize("seed", range(5))
def test_the_pool_never_holds_more_memory_than_was_lent_at_one_time(seed: int) -> None:
    """Fragmentation does not make the pool grow, however the gaps lie between buffers in use."""
    print(f"seed {seed}")
    random = Random(seed)
    pool = BufferPool()
    held: list[memoryview] = []
    most = 0
    for _ in range(400):
        if held and random.random() < 0.48:
            held.pop(random.randrange(len(held)))
        else:
            held.append(pool.take(BIG * random.choice([1, 3, 10, 21])))
        lent = sum(view.nbytes for view in held)
        most = max(most, lent)
        assert warm_bytes(pool) + lent <= most


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.one_case
def test_exactly_the_memory_that_counts_as_warm_has_pages(seed: int) -> None:
    """Memory that went back to the system reads as zero. Other idle memory keeps its content."""
    print(f"seed {seed}")
    random = Random(seed)
    pool = BufferPool()
    held: list[memoryview] = []
    for _ in range(200):
        if held and random.random() < 0.48:
            held.pop(random.randrange(len(held)))
        else:
            held.append(pool.take(BIG * random.choice([1, 3, 10, 21])))
            held[-1][:] = b"x" * held[-1].nbytes
    warm_bytes(pool)  # takes back what was returned
    for block in pool._blocks:
        end = max((stop for _, stop in block.warm.within()), default=0)
        expected = bytearray(b"x" * end)
        for gap in block.gaps.within():
            cold = [gap[0], *(edge for warm in block.warm.within(*gap) for edge in warm), gap[1]]
            for start, stop in zip(cold[::2], cold[1::2], strict=True):
                expected[start : min(stop, end)] = bytes(max(min(stop, end) - start, 0))
        assert bytes(block.memory[:end]) == expected


def test_warm_memory_is_preferred_to_a_smaller_cold_gap() -> None:
    pool = BufferPool()
    views = [pool.take(count * BIG) for count in (20, 1, 10, 1)]
    views[2] = views[3]
    pool.trim()  # what had the ten is cold now
    views[0] = views[3]
    assert warm_bytes(pool) == 20 * BIG
    views.append(pool.take(10 * BIG))
    assert warm_bytes(pool) == 10 * BIG


def test_a_small_buffer_leaves_the_large_gap_whole():
    pool = BufferPool()
    views = [pool.take(count * BIG) for count in (20, 1, 10, 1)]
    large = address(views[0])
    small = address(views[2])
    del views[::2]
    views += [pool.take(10 * BIG), pool.take(20 * BIG)]
    assert [address(view) for view in views[2:]] == [small, large]


def test_warm_memory_in_the_middle_of_a_gap_is_reused():
    pool = BufferPool()
    views = [pool.take(10 * BIG) for _ in range(2)]
    del views[0]
    pool.trim()
    warm = address(views.pop())
    assert address(pool.take(10 * BIG)) == warm


def test_gaps_that_are_too_small_are_given_back() -> None:
    pool = BufferPool()
    views = [pool.take(10 * BIG) for _ in range(3)]
    views[0] = pool.take(BIG)  # beyond all, for none is free yet
    views[2] = pool.take(2 * BIG)
    assert warm_bytes(pool) == 18 * BIG
    longer = pool.take(15 * BIG)
    assert longer.nbytes == 15 * BIG
    assert warm_bytes(pool) == 3 * BIG


def test_memory_that_the_process_has_locked_is_kept() -> None:
    """The system refuses to take it back; that is nobody's fault, and breaks no take."""
    pool = BufferPool()
    buffer = pool.take(BIG)
    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.mlock(ctypes.c_void_p(address), ctypes.c_size_t(PAGE)) == 0
    try:
        del buffer
        for _ in range(3):
            pool.trim()
            other = pool.take(2 * BIG)
            other[:] = b"x" * (2 * BIG)
            del other
        again = pool.take(BIG)
        assert ctypes.addressof(ctypes.c_char.from_buffer(again)) == address
    finally:
        libc.munlock(ctypes.c_void_p(address), ctypes.c_size_t(PAGE))


@pytest.mark.parametrize("nbytes", [0, 1, PAGE + 1, TOUCH_BYTES + PAGE, 3 * TOUCH_BYTES + 5])
def test_without_populate_touching_writes_only_a_byte_of_each_page(nbytes, monkeypatch):
    monkeypatch.setattr("gradientmail.utils.pages.POPULATE_WRITE", -1)
    buffer = memoryview(bytearray(b"\7" * nbytes))
    touch(buffer)
    expected = bytearray(b"\7" * nbytes)
    for start in range(0, nbytes, PAGE):
        expected[start] = 0
    assert buffer == expected


MADV_FREE = getattr(mmap, "MADV_FREE", 8)  # conda's Python for Linux lacks the name


@pytest.mark.parametrize(
    ("platform", "advice"), [("linux", mmap.MADV_DONTNEED), ("darwin", MADV_FREE)]
)
def test_memory_is_given_back_in_the_way_that_the_system_knows(
    platform: str, advice: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On macOS, ``MADV_DONTNEED`` leaves all pages where they are."""
    given: list[int] = []

    class Mapping(mmap.mmap):
        def madvise(self, option: int, *where: int) -> None:
            given.append(option)
            super().madvise(option, *where)

    monkeypatch.setattr(sys, "platform", platform)
    monkeypatch.setattr(mmap, "MADV_FREE", MADV_FREE, raising=False)
    monkeypatch.setattr(mmap, "mmap", Mapping)
    pool = runpy.run_path(buffers.__file__)["BufferPool"]()
    pool.take(BIG)
    pool.trim()
    assert given == [advice]
