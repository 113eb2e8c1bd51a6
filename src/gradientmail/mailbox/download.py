"""The state of a download across retries: its buffer, and the parts that have arrived."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass(slots=True)
class Download:
    """The buffer and progress of one ``get``, which let a retry resume the download.

    The caller shares it with the store, which is free to ignore it.
    """

    take: Callable[[int], memoryview] | None = None
    """If set, the store gets its read buffer from this function instead of from its own pool."""
    buffer: memoryview | None = None
    """The partly downloaded object, for the next attempt to complete."""
    etag: str | None = None
    parts: dict[int, int] = field(default_factory=dict)
    """The length of each part that has arrived, by its offset."""


_current: ContextVar[Download | None] = ContextVar("download", default=None)


def current_download() -> Download:
    """The download that the running ``get`` belongs to; a new one if the caller began none."""
    return _current.get() or Download()


@contextmanager
def downloading(download: Download) -> Generator[None]:
    """Make every ``get`` in the block an attempt at ``download``."""
    token = _current.set(download)
    try:
        yield
    finally:
        _current.reset(token)
        download.buffer = None  # else copies of the context would keep the buffer alive
