"""Maps and faults in memory through the C library.

Unlike the ``mmap`` module, these calls release the GIL. While another thread holds the GIL, each
operation of the training thread waits up to 5 ms for it.
"""

import contextlib
import ctypes
import errno
import mmap
import os
import sys
from functools import cache

# The ``madvise`` options that fault in pages, from Linux 5.14 on. Python does not define them.
POPULATE_READ = 22
POPULATE_WRITE = 23

TOUCH_BYTES = 2**20
"""One call faults in this many bytes. Other threads cannot allocate memory during the call."""


def touch(buffer: memoryview) -> None:
    """Fault in all pages of a writable ``buffer``. This may zero the first byte of each page."""
    for start in range(0, buffer.nbytes, TOUCH_BYTES):
        piece = buffer[start : start + TOUCH_BYTES]
        address = ctypes.addressof(ctypes.c_char.from_buffer(piece))
        with contextlib.suppress(OSError):
            if populate(address, piece.nbytes, write=True):
                continue
        first_bytes = piece[:: mmap.PAGESIZE]
        first_bytes[:] = bytes(first_bytes.nbytes)


def populate(address: int, nbytes: int, *, write: bool) -> bool:
    """Fault in the pages of a range; return False if the system cannot do that.

    Raises ``OSError`` if an access to one of the pages would cause SIGBUS.
    """
    if sys.platform != "linux":
        return False
    offset_in_page = address % mmap.PAGESIZE
    advice = POPULATE_WRITE if write else POPULATE_READ
    status = libc().madvise(address - offset_in_page, offset_in_page + nbytes, advice)
    if status != 0 and ctypes.get_errno() == errno.EFAULT:
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return status == 0


@cache
def libc() -> ctypes.CDLL:
    """The C library, with ``mmap``, ``madvise`` and ``munmap`` declared."""
    library = ctypes.CDLL(None, use_errno=True)
    region = (ctypes.c_void_p, ctypes.c_size_t)
    library.mmap.argtypes = (*region, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
    library.mmap.restype = ctypes.c_void_p
    library.madvise.argtypes = (*region, ctypes.c_int)
    library.munmap.argtypes = region
    return library
