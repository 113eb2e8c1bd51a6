"""Training text for the small examples: the source of the Python standard library."""

import sysconfig
from pathlib import Path
from random import Random

CONTEXT = 8
"""A model predicts each byte from this many preceding bytes."""


def read_text() -> bytes:
    """The top-level modules of the standard library, concatenated: a few megabytes."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    return b"".join(path.read_bytes() for path in files)


def draw(text: bytes, size: int, random: Random) -> list[list[int]]:
    """``size`` windows of ``text``, of ``CONTEXT + 1`` bytes each."""
    starts = [random.randrange(len(text) - CONTEXT) for _ in range(size)]
    return [list(text[start : start + CONTEXT + 1]) for start in starts]
