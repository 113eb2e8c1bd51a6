"""Writes the library's lines to standard error, where a progress bar may be drawn."""

import sys
from contextlib import suppress

ERASE_LINE = "\r\x1b[K"


def write_line(text: str, *, beside_bar: bool = False) -> None:
    """Write ``text`` on a line of its own, after the library's name. It never raises.

    In a terminal, the line takes the place of a progress bar, which its next update draws below.
    A file or a pipe cannot be erased, so a line that may come ``beside_bar`` ends the bar's first.
    """
    stream = sys.stderr
    with suppress(AttributeError, OSError, ValueError):  # the stream is None, or closed
        start = "\n" if beside_bar else ""
        if stream.isatty():
            start = ERASE_LINE
        stream.write(f"{start}gradientmail: {text}\n")
        stream.flush()
