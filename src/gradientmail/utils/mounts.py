"""Reads Linux's table of mounts."""

import os
from contextlib import suppress
from pathlib import Path


def mount_of(folder: Path) -> tuple[str, str]:
    """The type and the source of the file system that holds ``folder``; empty if unknown."""
    with suppress(OSError):
        device = folder.stat().st_dev
        device_numbers = f"{os.major(device)}:{os.minor(device)}"
        table = Path("/proc/self/mountinfo").read_text("utf-8", "replace")
        # Names may hold characters that ``splitlines`` would take for the end of a line.
        for line in table.split("\n"):
            mount, _, file_system = line.partition(" - ")
            if line and mount.split(" ")[2] == device_numbers:
                kind, source, *_ = file_system.split(" ")
                return kind, source
    return "", ""
