"""Recognizes payloads by their keys, and splits large ones into parts for parallel transfer."""

import re

MIB = 2**20
WHOLE_BYTES = 32 * MIB
"""Payloads of up to this many bytes are transferred in one request, as requests cost money."""
PART_BYTES = 16 * MIB
"""Every part except an object's last has at least this many bytes."""
USUAL_PART_BYTES = 64 * MIB
"""A part has at most this many bytes, because a failed part is sent again whole. Parts are larger
only if there would otherwise be more than ``MAX_PARTS``."""

MAX_PARTS = 10_000
MAX_WHOLE_BYTES = 5 * 2**30
"""S3 accepts at most this many bytes in one request or part."""
MAX_OBJECT_BYTES = MAX_PARTS * MAX_WHOLE_BYTES

_HASHED = re.compile(r"(?:.*/)?([0-9a-f]{64})\.safetensors(?:\.zst)?", re.DOTALL)


def named_hash(key: str) -> str | None:
    """Return the sha256 in a payload's key, or None if ``key`` is not a payload's."""
    match = _HASHED.fullmatch(key)
    return match[1] if match else None


def divide_up(dividend: int, divisor: int) -> int:
    """The quotient of two integers, rounded up."""
    return (dividend + divisor - 1) // divisor


def cut(nbytes: int, width: int, least: int = 0) -> list[tuple[int, int]]:
    """Start and stop offsets of an object's parts, for ``width`` parallel transfers.

    All but the last have equal size, as some stores require, and at ``least`` that many bytes. S3
    allows 10,000 parts of 5 GiB, or 48.8 TiB; a larger object is a ``ValueError``.
    """
    if nbytes > MAX_OBJECT_BYTES:
        raise ValueError(f"an object of {nbytes} bytes is larger than S3's limit of 48.8 TiB")
    size = divide_up(nbytes, 2 * width)  # two parts for each transfer
    size = min(max(size, PART_BYTES), USUAL_PART_BYTES)
    size = max(size, least, divide_up(nbytes, MAX_PARTS))
    size = divide_up(size, MIB) * MIB
    return [(start, min(start + size, nbytes)) for start in range(0, nbytes, size)]
