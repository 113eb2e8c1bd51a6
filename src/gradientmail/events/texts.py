"""Prepares text that one node writes into the mailbox, and that other machines display."""

LONGEST = 300
"""A line is cut to this many characters."""


def one_line(text: str) -> str:
    """Return the first line of ``text``, shortened, and without control characters."""
    line = text.strip().partition("\n")[0].strip()
    if len(line) > LONGEST:
        line = line[: LONGEST - 3] + "..."
    return "".join(char if char.isprintable() else "?" for char in line)
