"""What the clients of buckets share, whichever library makes their requests.

Create-once is a conditional write. A store that ignores the condition would let two nodes commit
one round, so a mailbox tests the condition before its first put.

A list of known good stores would go out of date. A check for the object before an unconditional
write is no substitute either, since two nodes can both pass it.
"""

import random
import secrets
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from gradientmail.errors import GradientMailError, MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import MAYBE_DAMAGED, RESERVED, Unreadable, is_key
from gradientmail.mailbox.names import may_begin_a_key, start_after
from gradientmail.utils.lanes import Lanes

PAUSES_SECONDS = (0.2, 0.4, 1.0, 2.0, 4.0, 8.0)
"""Seconds, before jitter, between the tries of ``persist``."""
PROBES = f"{RESERVED}/create-once-"
"""The start of the keys that the test of create-once writes."""
APART_SECONDS = 1.1
"""Seconds to wait if a key's second write fails: Cloudflare R2 and Google allow one a second."""


@dataclass(frozen=True, slots=True)
class Content:
    """A response whose body is unread: the bytes up to ``stop`` of an object of ``total`` bytes."""

    body: Any
    stop: int
    total: int
    etag: str = ""


class Bucket(ABC):
    """Makes blocking requests to one bucket, from any thread. A mailbox runs them on ``lanes``.

    Raises ``MailboxUnavailable`` or ``MailboxRefused``.
    """

    def __init__(self, where: str, base: str, lanes: Lanes) -> None:
        """Messages name the bucket as ``where``. An object's name is ``base`` and then its key."""
        self.where = where
        self.base = base
        self.lanes = lanes
        self.creates_once: bool | None = None
        """Whether the store honours the condition of ``put``; None until that is tested."""
        self._test_lock = threading.Lock()
        self._upload_seconds: dict[int, float] = {}
        """The seconds of the last large upload, by the bit length of its size."""

    @abstractmethod
    def put(self, name: str, body: bytes) -> bool:
        """Create an object in one conditional request; return False if it exists."""

    @abstractmethod
    def open(self, name: str, start: int, stop: int) -> Content | None:
        """Request a range of an object; None if it is missing. The answer may hold all of it."""

    @abstractmethod
    def fill(self, name: str, found: Content, view: memoryview) -> None:
        """Read an answer's body into ``view``, which has the same length."""

    def exists(self, name: str) -> bool:
        """Whether the object exists. It asks for a byte, as the errors of a HEAD have no code."""
        return self.open(name, 0, 1) is not None

    @abstractmethod
    def list_names(self, prefix: str, start_after: str = "") -> list[str]:
        """At least the names with ``prefix`` that follow ``start_after``, in any order."""

    @abstractmethod
    def delete(self, name: str) -> None:
        """Remove an object, if it exists."""

    def list_keys(self, prefix: str, after: str) -> list[str]:
        """``Mailbox.list``. Objects whose names are not valid keys are skipped."""
        if not may_begin_a_key(self.base, prefix):
            return []
        start = self.base + prefix
        names = self.list_names(start, start_after(self.base, prefix, after))
        keys = (name.removeprefix(self.base) for name in names if name.startswith(start))
        return sorted(key for key in keys if key > after and is_key(key))

    def test_create_once(self, *, is_required: bool = True, advice: str = "") -> bool:
        """Set ``creates_once``. Return False if another thread has, and so has made the test."""
        with self._test_lock:
            if self.creates_once is not None:
                return False
            fault = self._broken_condition(f"{self.base}{PROBES}{secrets.token_hex(8)}")
            if fault and is_required:
                raise MailboxRefused(
                    f"{self.where} {fault}, so two nodes could commit one round, and work would be "
                    f"lost. Use a store with conditional writes, or a shared folder{advice}"
                )
            self.creates_once = not fault
            return True

    def _broken_condition(self, name: str) -> str | None:
        """Write ``name`` twice. Say what the store does wrong, unless only the first succeeds."""
        # A client that repeats a request may lose against its own first try.
        is_created = self.put(name, b"1") or self.exists(name)
        try:
            is_replaced = self.put(name, b"2")
        except MailboxUnavailable:
            time.sleep(APART_SECONDS)
            is_replaced = persist(partial(self.put, name, b"2"))
        finally:
            self._remove_probe(name)
        if is_created and not is_replaced:
            return None
        return "ignores If-None-Match and overwrites objects"

    def _remove_probe(self, name: str) -> None:
        with suppress(GradientMailError):
            persist(partial(self.delete, name))

    @contextmanager
    def _timed(self, nbytes: int, limits: Sequence[float]) -> Generator[float]:
        """Yield an upload's timeout: the first limit above twice the last such upload's time.

        A proxy may take a body at once, and pass it on over a slow link. With a fixed timeout,
        every try would fail.
        """
        size_class = nbytes.bit_length()
        began = time.monotonic()
        needed = 2 * self._upload_seconds.get(size_class, 0.0)
        try:
            yield next((limit for limit in limits if limit > needed), limits[-1])
        finally:
            self._upload_seconds[size_class] = time.monotonic() - began

    def _confirm_missing(self, doing: str, name: str, words: str) -> None:
        """A 404 that names no object may come from a proxy, or mean the bucket. A listing tells."""
        if name in self.list_names(name):
            raise MailboxUnavailable(
                f"{doing} in {self.where}: {words}, but a listing shows the object"
            )

    def _cut_short(self, name: str, done: int, nbytes: int, reason: str) -> Unreadable:
        """The error for a body that ended after ``done`` of its bytes."""
        return Unreadable(
            f"getting {name!r} in {self.where}: only {done} of {nbytes} bytes arrived ({reason}); "
            f"{MAYBE_DAMAGED}"
        )


def persist[T](attempt: Callable[[], T], abandoned: threading.Event | None = None) -> T:
    """Retry a request in the middle of a call, since the caller's retry would start over.

    Setting ``abandoned`` ends the pauses.
    """
    for pause in PAUSES_SECONDS:
        try:
            return attempt()
        except MailboxUnavailable:
            abandoned = abandoned or threading.Event()
            if abandoned.wait(pause * random.uniform(0.5, 1.0)):
                raise
    return attempt()
