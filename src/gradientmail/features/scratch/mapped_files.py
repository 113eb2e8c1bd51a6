"""File-backed buffers, whose pages the system evicts when it needs the memory.

The files are unnamed, so they survive their folder's deletion. They vanish with their last view or
when the process ends, even by a crash. They are mapped through the C library, because the ``mmap``
module keeps a descriptor open for each file and holds the GIL while pages are read.
"""

import ctypes
import errno
import mmap
import os
import queue
import shutil
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from time import sleep
from typing import IO, Any

from gradientmail.features.scratch.machine import OVERWRITING, file_system
from gradientmail.utils.pages import libc, populate

RESERVE_BYTES = 2**30
"""This many bytes of disk stay free for other programs. On a disk under 20 GiB, 5 % stay free."""
PIECE_BYTES = 2**23
"""Bytes written or paged in by one call. Paging in delays other threads that allocate memory."""
GIVE_WAY_SECONDS = 0.05
"""The pause before each piece while the training needs the cores, in seconds."""


class MappedFiles:
    """Makes buffers that are backed by unnamed, memory-mapped files in one folder.

    Methods run on any thread, block, and may raise ``OSError``.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.writable = file_system(folder) in OVERWRITING
        """Whether ``blank`` may be used. On other file systems, writing to a mapped file could
        cause SIGBUS when the disk is full."""
        self.gives_way: Callable[[], bool] = lambda: False
        """Whether the training needs the cores at this moment."""

    def copy(self, buffer: memoryview) -> memoryview:
        """Copy ``buffer`` into a new file, and return a read-only mapping of the file."""
        with self._file(buffer.nbytes) as file:
            done = 0
            while done < buffer.nbytes:
                self._give_way()
                done += os.write(file.fileno(), buffer[done : done + PIECE_BYTES])
            return _mapped(file, done, mmap.PROT_READ).toreadonly()

    def blank(self, nbytes: int) -> memoryview:
        """A writable buffer of zeros, with its disk space preallocated."""
        with self._file(nbytes) as file:
            os.posix_fallocate(file.fileno(), 0, nbytes)
            return _mapped(file, nbytes, mmap.PROT_READ | mmap.PROT_WRITE)

    def page_in(self, buffer: memoryview, *, write: bool) -> None:
        """Bring the file of ``buffer`` into memory, so that later access does not wait for it."""
        memory: Any = buffer.obj
        address = ctypes.addressof(memory)
        nbytes = len(memory)
        for start in range(0, nbytes, PIECE_BYTES):
            self._give_way()
            piece = address + start, min(PIECE_BYTES, nbytes - start)
            if not populate(*piece, write=write and not buffer.readonly):
                libc().madvise(*piece, mmap.MADV_WILLNEED)

    def _give_way(self) -> None:
        if self.gives_way():
            sleep(GIVE_WAY_SECONDS)

    def _file(self, nbytes: int) -> IO[bytes]:
        with suppress(FileExistsError):  # ``exist_ok`` fails if the folder vanishes mid-call
            self.folder.mkdir()  # not its parents: their disk may have been unmounted
        if room_in(self.folder) < nbytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return tempfile.TemporaryFile(prefix="gradientmail-", dir=self.folder, buffering=0)


def room_in(folder: Path) -> int:
    """The bytes that files in ``folder`` may take."""
    disk = shutil.disk_usage(folder)
    return max(disk.free - min(RESERVE_BYTES, disk.total // 20), 0)


def is_mapped(buffer: memoryview) -> bool:
    """Whether ``buffer`` is one that ``MappedFiles`` made, or a slice of one."""
    return hasattr(buffer.obj, "unmap")


def _mapped(file: IO[bytes], nbytes: int, protection: int) -> memoryview:
    unused = _unmapping(os.getpid())
    address = libc().mmap(None, nbytes, protection, mmap.MAP_SHARED, file.fileno(), 0)
    if address == ctypes.c_void_p(-1).value:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    if sys.platform == "linux":
        libc().madvise(address, nbytes, mmap.MADV_HUGEPAGE)  # makes page faults 10 times cheaper
        libc().madvise(address, nbytes, mmap.MADV_DONTFORK)  # else forked workers keep the file
    memory: Any = (ctypes.c_ubyte * nbytes).from_address(address)
    memory.unmap = weakref.finalize(memory, unused.put, (address, nbytes))
    # Daemon threads may still read the buffer at exit.
    memory.unmap.atexit = False  # type: ignore[missing-attribute]
    return memoryview(memory).cast("B")


@cache
def _unmapping(process: int) -> queue.SimpleQueue[tuple[int, int]]:
    """Start a thread that unmaps files, and return its queue.

    Unmapping is too slow to happen inside ``step``, which may drop a file's last view.
    """
    unused = queue.SimpleQueue[tuple[int, int]]()

    def unmap() -> None:
        while True:
            libc().munmap(*unused.get())

    threading.Thread(target=unmap, name=f"unmap-scratch-{process}", daemon=True).start()
    return unused
