"""Asks the operating system for free memory and cores, and for a folder's file system."""

import math
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from gradientmail.utils.mounts import mount_of

IN_MEMORY = frozenset({"tmpfs", "ramfs"})
"""File systems that keep their files in memory."""
OVERWRITING = frozenset({"ext4", "xfs", "overlay"})
"""File systems that overwrite allocated blocks in place, which succeeds even on a full disk."""
MOST_THREADS = 8
"""Each additional thread takes memory, and competes with training for the GIL."""


def available_memory(root: Path = Path("/")) -> int | None:
    """Bytes that this process can still take, within the limits of its cgroups; None if unknown.

    If ``/proc`` is missing, it returns the machine's total memory.
    """
    try:
        free = _numbers(root / "proc/meminfo")["MemAvailable"] * 1024
    except (OSError, KeyError, ValueError):
        with suppress(OSError, ValueError):
            return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        return None
    with suppress(OSError, ValueError):
        free = min([free, *_room_in_cgroups(root)])
    return max(free, 0)


def _room_in_cgroups(root: Path) -> Iterator[int]:
    """Yield the room in each cgroup of this process: the limit minus the unevictable memory."""
    for folder, is_unified in _cgroups(root, "memory"):
        limit = "memory.max" if is_unified else "memory.limit_in_bytes"
        used = ("anon", "shmem") if is_unified else ("total_rss", "total_shmem")
        with suppress(OSError, ValueError):  # a container hides the group, or it has no limit
            counts = _numbers(folder / "memory.stat")
            yield int((folder / limit).read_text()) - sum(counts.get(name, 0) for name in used)


def cores(root: Path = Path("/")) -> int:
    """The cores that this process may keep busy, within its affinity and its cgroups' quotas."""
    limits = [len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1]
    with suppress(OSError, ValueError):
        for folder, is_unified in _cgroups(root, "cpu"):
            names = ("cpu.max",) if is_unified else ("cpu.cfs_quota_us", "cpu.cfs_period_us")
            with suppress(OSError, ValueError):
                text = " ".join((folder / name).read_text() for name in names)
                quota, period = map(int, text.split())
                if quota > 0 and period > 0:
                    limits.append(max(quota // period, 1))
    return min(limits)


def spare_cores(cores: int, ranks: int) -> int:
    """Return half of the cores that no rank uses: data loading and hashing need some too."""
    return min(max(math.ceil((cores - ranks) / 2), 1), MOST_THREADS)


def _cgroups(root: Path, controller: str) -> Iterator[tuple[Path, bool]]:
    """The folder of each group that limits this process, and whether it is of version 2."""
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            own = Path(name.lstrip("/"))
            mount = controller if controllers else ""
            for group in (own, *own.parents):
                yield root / "sys/fs/cgroup" / mount / group, not controllers


def _numbers(path: Path) -> dict[str, int]:
    rows = map(str.split, path.read_text().splitlines())
    return {name.rstrip(":"): int(value) for name, value, *_ in rows}


def file_system(folder: Path) -> str:
    """The type of the file system that holds ``folder``, as Linux names it; empty if unknown."""
    return mount_of(folder)[0]
