"""Cuts large objects into parts, and streams an upload's body without copying it."""

import hashlib
import re
import threading
from io import SEEK_CUR, SEEK_END, SEEK_SET

from gradientmail.mailbox.base import Abandoned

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

CHUNK_BYTES = 2**17
"""Bytes passed to the connection at a time. The timeout applies to each chunk."""

_HASHED = re.compile(r"(?:.*/)?([0-9a-f]{64})\.safetensors(?:\.zst)?", re.DOTALL)


def named_hash(key: str) -> str | None:
    """Return the sha256 in a payload's key, or None if ``key`` is not a payload's."""
    match = _HASHED.fullmatch(key)
    return match[1] if match else None


def cut(nbytes: int, width: int) -> list[tuple[int, int]]:
    """Start and stop offsets of an object's parts, for ``width`` parallel transfers.

    All but the last have equal size, as some stores require. S3 allows 10,000 parts of 5 GiB, or
    48.8 TiB; a larger object is a ``ValueError``.
    """
    if nbytes > MAX_OBJECT_BYTES:
        raise ValueError(f"an object of {nbytes} bytes is larger than S3's limit of 48.8 TiB")
    size = min(max(-(-nbytes // (2 * width)), PART_BYTES), USUAL_PART_BYTES)
    size = max(size, -(-nbytes // MAX_PARTS))
    size = -(-size // MIB) * MIB
    return [(start, min(start + size, nbytes)) for start in range(0, nbytes, size)]


class Body:
    """A file-like request body over a memoryview. Reads copy only the last chunk.

    A cancelled caller may overwrite its buffer, and those bytes must never reach an object. If
    ``abandoned`` is set before the last chunk is read, reading raises ``Abandoned``: the store gets
    a short body and creates nothing. If it is set later, all bytes have already left the buffer.
    """

    def __init__(
        self, view: memoryview, abandoned: threading.Event, named_hash: str | None = None
    ) -> None:
        """``named_hash`` is the sha256 in the key, if ``view`` is a whole payload."""
        self.named_hash = named_hash
        self._view = view
        self._abandoned = abandoned
        self._at = 0

    def __len__(self) -> int:
        return self._view.nbytes

    def sha256(self) -> bytes:
        """The hash of all bytes. A payload is not hashed again."""
        return bytes.fromhex(self.named_hash or hashlib.sha256(self._view).hexdigest())

    def read(self, size: int = -1) -> bytes | memoryview:
        """Return the next chunk. ``size`` is ignored, because its usual 16 KiB is too small."""
        del size
        start, end = self._at, self._view.nbytes
        stop = self._at = min(start + CHUNK_BYTES, end)
        if stop < end:
            chunk: bytes | memoryview = self._view[start:stop]
        else:
            chunk = bytes(self._view[start:stop])
        if not self._abandoned.is_set():
            return chunk
        if start:
            raise Abandoned
        self._at = 1  # if no byte of a body came, SeaweedFS 4.18 would store an empty object
        return b"\0"

    def seek(self, offset: int, whence: int = SEEK_SET) -> int:
        """Move the read position and return it."""
        base = {SEEK_SET: 0, SEEK_CUR: self._at, SEEK_END: self._view.nbytes}[whence]
        self._at = min(max(base + offset, 0), self._view.nbytes)
        return self._at

    def tell(self) -> int:
        """The read position."""
        return self._at
