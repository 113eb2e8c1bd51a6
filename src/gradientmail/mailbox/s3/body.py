"""Streams an upload's body without copying it."""

import hashlib
import threading
from io import SEEK_CUR, SEEK_END, SEEK_SET

from gradientmail.mailbox.base import Abandoned

CHUNK_BYTES = 2**17
"""Bytes passed to the connection at a time. The timeout applies to each chunk."""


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
        self._position = 0

    def __len__(self) -> int:
        return self._view.nbytes

    def sha256(self) -> bytes:
        """The hash of all bytes. A payload is not hashed again."""
        return bytes.fromhex(self.named_hash or hashlib.sha256(self._view).hexdigest())

    def read(self, size: int = -1) -> bytes | memoryview:
        """Return the next chunk. ``size`` is ignored, because its usual 16 KiB is too small."""
        del size
        start = self._position
        end = self._view.nbytes
        stop = min(start + CHUNK_BYTES, end)
        self._position = stop
        if stop < end:
            chunk: bytes | memoryview = self._view[start:stop]
        else:
            chunk = bytes(self._view[start:stop])
        if not self._abandoned.is_set():
            return chunk
        if start:
            raise Abandoned
        # If no byte of a body came, SeaweedFS 4.18 would store an empty object.
        self._position = 1
        return b"\0"

    def seek(self, offset: int, whence: int = SEEK_SET) -> int:
        """Move the read position and return it."""
        base = {SEEK_SET: 0, SEEK_CUR: self._position, SEEK_END: self._view.nbytes}[whence]
        self._position = min(max(base + offset, 0), self._view.nbytes)
        return self._position

    def tell(self) -> int:
        """The read position."""
        return self._position
