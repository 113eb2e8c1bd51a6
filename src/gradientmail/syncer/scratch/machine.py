"""Asks the operating system for free memory, and for the kind of a folder's file system."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from gradientmail.runtime.mounts import mount_of

IN_MEMORY = frozenset({"tmpfs", "ramfs"})
"""File systems that keep their files in memory."""
OVERWRITING = frozenset({"ext4", "xfs", "overlay"})
"""File systems that overwrite allocated blocks in place, which succeeds even on a full disk."""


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
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers:
            mount, limit, used = "", "memory.max", ("anon", "shmem")
        elif "memory" in controllers.split(","):
            mount, limit, used = "memory", "memory.limit_in_bytes", ("total_rss", "total_shmem")
        else:
            continue
        own = Path(name.lstrip("/"))
        for group in (own, *own.parents):
            folder = root / "sys/fs/cgroup" / mount / group
            with suppress(OSError, ValueError):  # a container hides the group, or it has no limit
                counts = _numbers(folder / "memory.stat")
                yield int((folder / limit).read_text()) - sum(counts.get(one, 0) for one in used)


def _numbers(path: Path) -> dict[str, int]:
    rows = map(str.split, path.read_text().splitlines())
    return {name.rstrip(":"): int(value) for name, value, *_ in rows}


def file_system(folder: Path) -> str:
    """The type of the file system that holds ``folder``, as Linux names it; empty if unknown."""
    return mount_of(folder)[0]
