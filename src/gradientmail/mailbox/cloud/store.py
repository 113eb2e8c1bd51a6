"""A mailbox in Google Cloud Storage or Azure Blob Storage, through the client library obstore.

Create-once is obstore's ``mode="create"``.
"""

import os
import threading
from collections.abc import Buffer, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any
from urllib.parse import urlsplit

from gradientmail.errors import GradientMailError, MailboxRefused
from gradientmail.mailbox.base import POOLED_BYTES, Abandoned, flat
from gradientmail.mailbox.cloud import soft_delete
from gradientmail.mailbox.cloud.bucket import Address, CloudBucket
from gradientmail.mailbox.description import StoreDescription
from gradientmail.mailbox.names import name_of
from gradientmail.mailbox.parts import PART_BYTES, WHOLE_BYTES, divide_up, named_hash
from gradientmail.mailbox.transfers import read_object, side_by_side
from gradientmail.utils.fork_safety import unshare_epolls
from gradientmail.utils.lanes import Lanes


class CloudMailbox:
    """Objects in a store of obstore. Safe from many processes, machines, threads and event loops.

    ``open_mailbox`` makes one for a ``gs://``, ``az://`` or ``abfss://`` URL. Requests run on
    daemon threads of the instance. A mailbox can be pickled if its store can. Once a process has
    used one, a child made by fork can use none: start children with ``spawn``.

    Raises ``MailboxUnavailable`` if the store does not answer, is too busy, or drops a transfer.
    Raises ``MailboxRefused``, with advice, if the bucket, credentials or a permission are missing,
    or if the store cannot create once. Raises ``ValueError`` if a key fails ``check_key``, has a
    control character, or lies below ``.tmp``.

    Args:
        store: one from ``obstore.store``, with the run's folder as its ``prefix``. Its ``timeout``
            limits each request, so on slow links raise it above obstore's default of 30 s.
        max_concurrency: the maximum number of parallel calls. All uploads together send fewer
            parts than that at a time.

    """

    def __init__(self, store: Any, *, max_concurrency: int = 8) -> None:
        """Validate the arguments without connecting. Raises ``MissingExtra`` without obstore."""
        if max_concurrency < 1:
            raise ValueError("max_concurrency must be at least 1")
        self.__setstate__((store, max_concurrency))

    def __repr__(self) -> str:
        """The class, and the place of its objects."""
        return f"CloudMailbox({self._bucket.where})"

    def describe_store(self) -> StoreDescription:
        """Say which provider this is, if the mailbox was opened by a URL."""
        address, _ = self.__getstate__()
        if not isinstance(address, Address):
            return StoreDescription()
        provider = "Google" if address.scheme == "gs" else "Azure"
        return StoreDescription(
            find_host=lambda: urlsplit(address.endpoint or "").hostname or "",
            cloud="" if address.endpoint else provider,
            soft_delete=partial(soft_delete.caution, address),
        )

    def __str__(self) -> str:
        """The mailbox's URL, or obstore's description of a store that was passed in."""
        return self._bucket.where

    def __getstate__(self) -> tuple[Any, int]:
        """Pickle only the constructor's arguments."""
        return self._arguments

    def __setstate__(self, arguments: tuple[Any, int]) -> None:
        """Set the mailbox up from the constructor's arguments, with new threads."""
        self._arguments = arguments
        store, max_concurrency = arguments
        self._bucket = CloudBucket(store, Lanes(max_concurrency, "gradientmail-cloud"))
        self._next_upload = threading.Lock()
        self._free_parts = threading.Semaphore(self._bucket.lanes.bulk_width)

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Create ``key`` with ``data``, and wait until it is stored. Return False if it exists.

        If obstore repeats a request, this may return False for an object that it has created.
        """
        name = name_of("", key)
        bucket = self._usable()
        abandoned = threading.Event()
        if bucket.creates_once is None:
            await bucket.lanes.run(bucket.test_create_once)
        with flat(data) as view:
            if view.nbytes < POOLED_BYTES:
                return await bucket.lanes.run(bucket.put, name, bytes(view))
            try:
                return await bucket.lanes.run(self._send, name, view[:], abandoned, bulk=True)
            finally:
                abandoned.set()

    async def get(self, key: str, /) -> Buffer | None:
        """The object, read-only. A large object's buffer is reused after its last view is gone."""
        return await read_object(self._usable(), key)

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        """The keys that start with ``prefix`` and are greater than ``after``.

        obstore lists whole folders, so a prefix that ends in ``/`` costs least.
        """
        bucket = self._usable()
        return await bucket.lanes.run(bucket.list_keys, prefix, after)

    async def delete(self, keys: Iterable[str], /) -> None:
        """Validate all ``keys``, then delete them with a request each."""
        names = dict.fromkeys(name_of("", key) for key in keys)
        lanes = self._usable().lanes
        await side_by_side(
            lambda name: lanes.run(self._bucket.delete, name), names, lanes.bulk_width
        )

    async def folders(self, prefix: str, /) -> Sequence[str]:
        """The names of the folders directly in ``prefix``, which is empty or ends in ``/``."""
        bucket = self._usable()
        found = await bucket.lanes.run(bucket.list_folders, prefix.removesuffix("/"))
        return [name.removeprefix(prefix) for name in found]

    def _usable(self) -> CloudBucket:
        """Return the mailbox's client. Raises if obstore would hang in this process."""
        if _first_process() != os.getpid():
            raise MailboxRefused(
                f"{self._bucket.where} cannot be reached from a child made by fork, once its "
                "parent has used obstore. Start the child with spawn or forkserver"
            )
        return self._bucket

    def _send(self, name: str, view: memoryview, abandoned: threading.Event) -> bool:
        """Create a large object. Blocking.

        An upload in parts takes no condition. So only payloads get one: every writer of such a
        name writes the same bytes.
        """
        bucket = self._bucket
        with view, self._reserved(view.nbytes) as width:
            if view.nbytes <= WHOLE_BYTES or not named_hash(name):
                return bucket.put(name, next(_copies(view, view.nbytes, abandoned)), bulk=True)
            if bucket.exists(name):
                return False
            parts = _copies(view, PART_BYTES, abandoned)
            try:
                bucket.upload(name, parts, PART_BYTES, width)
            except GradientMailError:  # at Azure, the first writer to finish drops others' parts
                if bucket.exists(name):
                    return False
                raise
            return True

    @contextmanager
    def _reserved(self, nbytes: int) -> Generator[int]:
        """Wait for an upload's share of the parts. With more on a slow link, all would time out."""
        width = min(divide_up(nbytes, PART_BYTES), self._bucket.lanes.bulk_width)
        with self._next_upload:
            for _ in range(width):
                self._free_parts.acquire()
        try:
            yield width
        finally:
            self._free_parts.release(width)


def _copies(view: memoryview, nbytes: int, abandoned: threading.Event) -> Iterator[bytes]:
    """Yield ``view`` in parts of ``nbytes``. Raises ``Abandoned`` once the caller may change it.

    obstore cannot be stopped while it sends a buffer, so it gets a copy of each part in its turn.
    """
    for start in range(0, view.nbytes, nbytes):
        part = bytes(view[start : start + nbytes])
        if abandoned.is_set():
            raise Abandoned
        yield part


@cache
def _first_process() -> int:
    """The id of the process that has started obstore's threads. A fork copies it, but not them."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=unshare_epolls)
    return os.getpid()
