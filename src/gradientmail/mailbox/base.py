"""The interface of a mailbox: four operations over immutable objects.

Every implementation gives these guarantees. The contract suite in ``gradientmail.testing`` checks
them.

* An object appears whole or not at all, and is never changed afterwards.
* If several ``put_if_absent`` calls try to create one key, exactly one returns True.
* Once a put has returned, every later ``get`` and ``list`` of any node sees it; the same holds
  for a delete. Nothing is atomic across keys.
* A cancelled put creates the object from the bytes as they were before the cancellation, or not at
  all.
* One instance may be driven from several event loops and threads at once.

A call that the store cannot serve now raises ``MailboxUnavailable``; it may have taken effect.
Any other error is permanent: a retry would raise it again.
"""

import sys
from collections.abc import Buffer, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from gradientmail.errors import MailboxUnavailable, ProtocolError

size_limit: ContextVar[int] = ContextVar("size_limit", default=sys.maxsize)
"""The size in bytes of the largest object that the caller of ``get`` accepts.

A store that learns an object's size before reading it calls ``check_size``, so that a huge object
costs no memory. It is a context variable rather than an argument, so that stores may ignore it.
"""


@runtime_checkable
class Mailbox(Protocol):
    """A store of immutable objects, shared by all nodes of a run."""

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Create ``key`` with ``data``. If the key exists, change nothing and return False.

        ``data`` is one contiguous buffer, which the caller may reuse once the call has ended. A
        store that needs it for longer must keep its own view or copy.
        """
        ...

    async def get(self, key: str, /) -> Buffer | None:
        """Return the whole object, or None if it is missing. The caller must not write to it."""
        ...

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        """The keys that start with ``prefix`` and are strictly greater than ``after``.

        The keys are sorted. Sorting and the comparison with ``after`` both use their UTF-8 bytes.
        """
        ...

    async def delete(self, keys: Iterable[str], /) -> None:
        """Remove any number of keys. A missing key is not an error."""
        ...


@dataclass(frozen=True, slots=True)
class Caution:
    """A property of a store that costs money or puts the run at risk."""

    subject: str
    """The topic in a word or two, such as ``versions``."""
    detail: str
    """One sentence without a full stop: what the store does, and what follows."""
    advice: str
    """One sentence without a full stop: how to change it."""
    blocks_run: bool = False
    """Whether the property stops nodes from working. If so, ``doctor`` reports a fault."""


@runtime_checkable
class Cautious(Protocol):
    """A mailbox that can report ``Caution`` values. ``Mailbox`` does not require this."""

    async def cautions(self) -> Sequence[Caution]:
        """Properties of this store that the user should know before putting a run into it."""
        ...


@runtime_checkable
class Browsable(Protocol):
    """A mailbox that can list its folders without listing their keys. This method is optional."""

    async def folders(self, prefix: str, /) -> Sequence[str]:
        """The names of the folders directly in ``prefix``, which is empty or ends in ``/``.

        They are in any order. A folder that holds no object may be among them.
        """
        ...


MAX_KEY_BYTES = 1024
"""A key may have at most this many bytes in UTF-8. This is S3's limit."""

MAYBE_DAMAGED = (
    "if this object alone keeps failing, the store's copy may be damaged: restore it from a backup"
)
"""Advice for a failed read. A store that detects damage answers as it does in an outage."""

RESERVED = ".tmp"
"""The top-level folder that stores reserve for unfinished writes and probes."""

POOLED_BYTES = 2**16
"""Objects of at least this many bytes are sent without a copy and read into pooled memory."""


def check_key(key: str) -> str:
    """Return ``key`` if every store can hold it, else raise ``ValueError`` saying why.

    A key is a relative path whose parts are separated by ``/``. No part may be empty, ``.`` or
    ``..``. The key must not contain NUL, and must encode to at most ``MAX_KEY_BYTES`` of UTF-8.
    """
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        raise ValueError(f"mailbox key {key!r} cannot be encoded in UTF-8") from None
    if not key:
        raise ValueError("a mailbox key must not be empty")
    if size > MAX_KEY_BYTES:
        raise ValueError(
            f"mailbox key of {size} bytes is longer than {MAX_KEY_BYTES}: {key[:60]!r}..."
        )
    if "\0" in key:
        raise ValueError(f"mailbox key {key!r} contains NUL")
    for part in key.split("/"):
        if part in ("", ".", ".."):
            raise ValueError(f"mailbox key {key!r} is not a relative path of plain names")
    return key


def is_key(key: str) -> bool:
    """Whether ``key`` is valid and lies outside the reserved folder."""
    try:
        return check_key(key).partition("/")[0] != RESERVED
    except ValueError:
        return False


class Throttled(MailboxUnavailable):
    """The store asks for fewer requests, as with the status 429 or 503."""


class Unreadable(MailboxUnavailable):
    """The store has tried to read an object, and failed. That may be damage or an outage."""


class Abandoned(Exception):
    """Raised inside an upload to end it early, because its caller was cancelled."""


def check_size(key: str, size: int, limit: int | None = None) -> int:
    """Return ``size``, or raise ``ProtocolError`` if it exceeds ``size_limit``.

    Call it before reading the object. On a thread without the caller's context, pass ``limit``.
    """
    allowed = size_limit.get() if limit is None else limit
    if size > allowed:
        raise ProtocolError(f"{key} has {size} bytes, more than the {allowed} it may have")
    return size


async def get_at_most(mailbox: Mailbox, key: str, limit: int) -> Buffer | None:
    """Return ``mailbox.get(key)``. Raise ``ProtocolError`` if the object exceeds ``limit`` bytes.

    A store that calls ``check_size`` does not read such an object.
    """
    token = size_limit.set(limit)
    try:
        data = await mailbox.get(key)
        if data is not None:
            check_size(key, memoryview(data).nbytes)
        return data
    finally:
        size_limit.reset(token)


def flat(data: Buffer) -> memoryview:
    """Return a view of the bytes of ``data``. Raise ``ValueError`` if they are not contiguous.

    Release it (``with flat(data) as view``) so that the caller can resize its buffer again.
    """
    view = memoryview(data)
    if not view.c_contiguous:
        raise ValueError("a mailbox object must be one contiguous buffer of bytes; copy it first")
    return view.cast("B") if view.nbytes else memoryview(b"")
