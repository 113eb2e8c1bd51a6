"""Writes the library's lines to standard error, where a progress bar may be drawn."""

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import TextIO

ERASE_LINE = "\r\x1b[K"


def write_line(text: str) -> None:
    """Write ``text`` as a line, after the library's name. It never raises.

    In a terminal, the line takes the place of a progress bar, which its next update draws below.
    In a file, it ends the bar's line first. A pipe does not show whether it has such a line.
    """
    stream = sys.stderr
    with suppress(AttributeError, OSError, ValueError):  # the stream is None, or closed
        start = ERASE_LINE if stream.isatty() else "\n" * _ends_inside_line(stream)
        stream.write(f"{start}gradientmail: {text}\n")
        stream.flush()


def _ends_inside_line(stream: TextIO) -> bool:
    with suppress(AttributeError, OSError):
        stream.flush()
        status = os.fstat(stream.fileno())
        if stat.S_ISREG(status.st_mode):
            with Path(f"/dev/fd/{stream.fileno()}").open("rb") as file:
                return os.pread(file.fileno(), 1, status.st_size - 1) != b"\n"
    return False
