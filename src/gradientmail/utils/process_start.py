"""When this process was started."""

import os
import time
from contextlib import suppress
from pathlib import Path

_imported_at = time.time()
_launched_at: list[float] = []


def started_at() -> float:
    """Return when this process or its launcher was started, in seconds since 1970.

    Without Linux's ``/proc``, the import of this package stands for the start.
    """
    start = _imported_at
    with suppress(OSError, AttributeError):
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
        age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
        start = time.time() - age if ticks else start  # a sandbox may not count them
    return min([start, *_launched_at])


def note_launcher(start: float) -> None:
    """Record that this process belongs to a command that was started earlier."""
    _launched_at.append(start)
