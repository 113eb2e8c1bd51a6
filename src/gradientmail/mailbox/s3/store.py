"""A store in a bucket of AWS S3, or of any service that speaks the S3 protocol.

Create-once is S3's conditional write (``If-None-Match: *``). A store that ignores the condition
would let two nodes commit one round, so a mailbox tests the condition before its first put.

A record takes one request. A payload is sent without a copy and fetched into pooled memory. Large
payloads are transferred in parallel parts. A payload that is sent whole is not hashed again: the
request carries the sha256 from its key, and the store checks the bytes against it.
"""

import asyncio
import hashlib
import os
import re
import threading
from collections.abc import Buffer, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from multiprocessing.context import get_spawning_popen
from typing import Any, Self, get_args

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import (
    MAX_KEY_BYTES,
    POOLED_BYTES,
    RESERVED,
    Caution,
    check_key,
    check_size,
    flat,
    is_key,
    size_limit,
)
from gradientmail.mailbox.download import current_download
from gradientmail.mailbox.s3.advice import LOST_ANSWER_ADVICE
from gradientmail.mailbox.s3.client import (
    Addressing,
    Checksums,
    check_endpoint,
    check_parameters,
    require_boto3,
)
from gradientmail.mailbox.s3.errors import denies_part, may_hide_answer
from gradientmail.mailbox.s3.parts import MAX_WHOLE_BYTES, WHOLE_BYTES, Body, named_hash
from gradientmail.mailbox.s3.probe import broken_condition, tidy
from gradientmail.mailbox.s3.requests import COMPLETION_PAUSES_SECONDS, Damaged, Requests
from gradientmail.mailbox.s3.transfers import Changed, fetch, send, side_by_side
from gradientmail.mailbox.s3.versions import (
    class_cautions,
    expiration_cautions,
    log_expiration,
    version_cautions,
)
from gradientmail.mailbox.typos import typos_in_bucket, warn_of
from gradientmail.runtime.buffers import HOST
from gradientmail.runtime.lanes import Lanes

BATCH = 1000
"""S3 deletes at most this many keys in one request."""
MOST_CONNECTIONS = 1000
"""The limit on ``max_concurrency``, since the connection pool allocates all its slots up front."""
LOOKS = 3
"""If a large object is replaced during its download, ``get`` makes up to this many tries in all."""

NOT_IN_XML = re.compile("[\x00-\x1f\x7f-\x9f\ufffe\uffff]")
"""Characters that some stores do not accept in a batch deletion."""
BELOW_SLASH = re.compile(r"[\x00-\x2e]")
"""Matches characters that sort before ``/``. Stores order keys that contain them differently."""


class S3Mailbox:
    """Objects in an S3 bucket. Safe from many processes, machines, threads and event loops.

    boto3 finds the credentials in the environment, in ``~/.aws`` or in the machine's role. They
    are looked up again when they expire. Requests run on up to ``max_concurrency`` daemon threads
    of the instance. A cancelled put creates the object from the bytes as they were before the
    cancellation, or not at all.

    Raises ``MailboxUnavailable`` if the store does not answer, is too busy, or drops a transfer.
    Raises ``MailboxRefused``, with advice, if the bucket or a permission is missing, or if the
    store cannot give a mailbox's guarantees. Raises ``ValueError`` if a key fails ``check_key``,
    is too long together with the prefix, or lies below ``.tmp``.

    Args:
        bucket: its name, or the ARN of an access point. It is never created.
        prefix: the run's folder in the bucket; empty for the whole bucket.
        endpoint_url: the address of a store other than AWS: ``"https://…"``.
        region: the bucket's region, if boto3's configuration does not name it.
        max_concurrency: the maximum number of parallel requests and open connections.
        parameters: parameters that the bucket requires in each request, by boto3's names:
            ``{"RequestPayer": "requester"}``, ``{"ServerSideEncryption": "aws:kms"}``.
            ``SSECustomerKey`` is 32 bytes, or their base64 text.
        request_checksums: ``"when_required"`` omits optional checksum headers. Cloudflare R2,
            Hugging Face and older stores do not accept them. If an object is sent in one request,
            the signature covers its sha256 either way.
        addressing: ``"path"`` (the bucket in the URL's path), ``"virtual"`` (in the host's name),
            or ``"auto"``: virtual at AWS, path elsewhere.
        allow_overwrites: accept a store that ignores ``If-None-Match``. Two nodes may then both
            create one object, so that a round is committed twice and a learner's work is lost.

    """

    def __init__(
        self,
        bucket: str,
        prefix: str,
        *,
        endpoint_url: str | None = None,
        region: str | None = None,
        max_concurrency: int = 8,
        request_checksums: Checksums = "when_supported",
        addressing: Addressing = "auto",
        allow_overwrites: bool = False,
        parameters: Mapping[str, str | bytes] | None = None,
    ) -> None:
        """Validate the arguments without connecting. Raises ``MissingExtra`` without boto3."""
        self.bucket = _checked_bucket(bucket)
        self.prefix = _checked_prefix(prefix)
        if not isinstance(endpoint_url, str | None):
            raise TypeError(f"endpoint_url must be a string or None, not {endpoint_url!r}")
        if endpoint_url is not None:
            check_endpoint(endpoint_url, "endpoint_url")
        self.endpoint_url = endpoint_url
        if not isinstance(region, str | None) or region == "":
            raise ValueError(f"region must be the name of a region or None, not {region!r}")
        warn_of(typos_in_bucket(self.prefix, region, endpoint_url))
        if isinstance(max_concurrency, bool) or not isinstance(max_concurrency, int):
            raise TypeError(f"max_concurrency must be an integer, not {max_concurrency!r}")
        if not 1 <= max_concurrency <= MOST_CONNECTIONS:
            raise ValueError(
                f"max_concurrency must be from 1 to {MOST_CONNECTIONS}, not {max_concurrency}"
            )
        _check_choice("request_checksums", request_checksums, get_args(Checksums.__value__))
        _check_choice("addressing", addressing, get_args(Addressing.__value__))
        if not isinstance(allow_overwrites, bool):
            raise TypeError(f"allow_overwrites must be True or False, not {allow_overwrites!r}")
        require_boto3()
        self._width = max_concurrency
        self._allow_overwrites = allow_overwrites
        self._take = HOST.take
        self._base = self.prefix + "/" if self.prefix else ""
        self._options: dict[str, Any] = {
            "endpoint_url": self.endpoint_url,
            "region": region,
            "connections": max_concurrency,
            "addressing": addressing,
            "checksums": request_checksums,
            "parameters": check_parameters(parameters or {}),
        }
        self._process = self._begin()

    def __repr__(self) -> str:
        """A constructor call with the bucket, the prefix and the endpoint."""
        where = f", endpoint_url={self.endpoint_url!r}" if self.endpoint_url else ""
        return f"S3Mailbox({self.bucket!r}, {self.prefix!r}{where})"

    def __copy__(self) -> Self:
        """A copy that shares the threads and connections."""
        copied = object.__new__(type(self))
        vars(copied).update(vars(self))
        return copied

    def __getstate__(self) -> dict[str, Any]:
        """The arguments alone. A customer key is passed only to a child process, not to a file."""
        if "SSECustomerKey" in self._options["parameters"] and get_spawning_popen() is None:
            raise TypeError(
                "an S3Mailbox with SSECustomerKey is pickled only for a child process that is "
                "being started, so that the key reaches no file. In a pool, make it in the worker"
            )
        return {name: one for name, one in vars(self).items() if name not in ("_process", "_take")}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Begin with new threads and connections."""
        vars(self).update(state)
        self._take, self._process = HOST.take, self._begin()

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Create ``key`` with ``data``, and wait until it is stored. Return False if it exists.

        A multipart upload of a payload is unconditional, because every writer of this key writes
        the same bytes. If a payload's upload is cut off and the payload exists, this returns False,
        even if that upload has created it.
        """
        name, here = self._name(key), self._here()
        if not here.proved:
            await here.lanes.run(self._prove, here)
        with flat(data) as view:
            if view.nbytes < POOLED_BYTES:
                return await here.lanes.run(here.put, name, bytes(view))
            digest = named_hash(key)
            if view.nbytes <= (WHOLE_BYTES if digest and here.takes_parts else MAX_WHOLE_BYTES):
                return await here.send_whole(name, view, digest)
            try:
                return await here.send_parts(name, view, digest)
            except MailboxRefused as error:
                if view.nbytes > MAX_WHOLE_BYTES or not denies_part(error):
                    raise
            made = await here.send_whole(name, view, digest)
            here.takes_parts = False
            return made

    async def get(self, key: str, /) -> Buffer | None:
        """The object, read-only. A large object's buffer is reused after its last view is gone."""
        name, here = self._name(key), self._here()
        bulk, limit = named_hash(key) is not None, size_limit.get()
        memory = current_download().take or self._take

        def take(nbytes: int) -> memoryview:
            return memory(check_size(key, nbytes, limit))

        for _ in range(LOOKS):
            with suppress(Changed):
                found = await fetch(here.lanes, here.requests, name, take, bulk=bulk)
                if found is None:
                    return None
                return found.toreadonly() if found.nbytes >= POOLED_BYTES else bytes(found)
        raise MailboxUnavailable(
            f"{name!r} in {here.requests.where} was replaced during every attempt to read it; try "
            "again"
        )

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        """The keys that start with ``prefix`` and are greater than ``after``.

        Objects whose names are not valid keys are skipped.
        """
        here = self._here()
        if not self._may_begin_a_key(prefix):
            return ()
        names = await here.lanes.run(
            here.requests.list_names, self._base + prefix, self._start_after(prefix, after)
        )
        cut = len(self._base)
        keys = (name[cut:] for name in names if name.startswith(self._base + prefix))
        return sorted(key for key in keys if key > after and is_key(key))

    async def delete(self, keys: Iterable[str], /) -> None:
        """Validate all ``keys``, then delete them in batches of up to 1,000.

        If the store fails after some keys are deleted, the rest is retried here. The caller's retry
        would start from the first key, and might never reach the last one on a throttled store.
        """
        left, pauses = dict.fromkeys(self._name(key) for key in keys), iter(())
        while before := len(left):
            try:
                await self._delete(left)
            except MailboxUnavailable:
                if len(left) < before:
                    pauses = iter(COMPLETION_PAUSES_SECONDS)
                if (pause := next(pauses, None)) is None:
                    raise
                await asyncio.sleep(pause)

    async def _delete(self, left: dict[str, None]) -> None:
        """Delete the objects named in ``left``, and remove each name once its object is gone."""
        here = self._here()
        for batch in batched([name for name in left if not NOT_IN_XML.search(name)], BATCH):
            if len(batch) == 1 or not here.batches:
                break
            if not await here.lanes.run(here.requests.delete_batch, batch):
                here.batches = False
                break
            for name in batch:
                del left[name]

        async def delete_one(name: str) -> None:
            await here.lanes.run(here.requests.delete_one, name)
            del left[name]

        await side_by_side(delete_one, tuple(left), self._width)

    async def cautions(self) -> Sequence[Caution]:
        """Warnings if the bucket would bill deleted objects, or delete a run's objects itself."""
        here = self._here()
        if not here.proved:
            await here.lanes.run(self._prove, here)
        kept = await here.lanes.run(version_cautions, here.requests, self._base)
        billed = class_cautions(self._options["parameters"].get("StorageClass"))
        here.requests.on_expiration = log_expiration  # a rule may cover only the payloads
        return (*kept, *billed, *expiration_cautions(here.requests.expiration))

    async def ask_store(self, doing: str, operation: str, /, **parameters: object) -> Any:
        """Call one of boto3's operations on this bucket and return the raw answer, for diagnosis.

        ``doing`` describes the call in errors. Keys must include the mailbox's prefix.
        """
        here = self._here()
        return await here.lanes.run(partial(here.requests.call, doing, operation, **parameters))

    def limit_ranges(self, most: int) -> None:
        """In this process, transfer no more than ``most`` parts of payloads at a time."""
        lanes = self._here().lanes
        lanes.bulk_width = min(lanes.bulk_width, most)

    # This process's threads and connections

    def _begin(self) -> "_Process":
        lanes = Lanes(self._width, f"gradientmail-s3-{self.bucket}")
        return _Process(os.getpid(), lanes, Requests(self.bucket, **self._options))

    def _here(self) -> "_Process":
        """Return this process's threads and connections. A forked child gets new ones."""
        if self._process.pid != os.getpid():
            self._process = self._begin()
        return self._process

    # Names

    def _name(self, key: str) -> str:
        """The name of a key's object in the bucket; ``ValueError`` for an invalid key."""
        name = self._base + check_key(key)
        if key.partition("/")[0] == RESERVED:
            raise ValueError(f"mailbox key {key!r} lies in {RESERVED}, which the store reserves")
        if len(name.encode()) > MAX_KEY_BYTES:
            raise ValueError(
                f"mailbox key {key[:60]!r}... is longer than {MAX_KEY_BYTES} bytes with the prefix "
                f"{self.prefix!r}; use a shorter prefix"
            )
        return name

    def _may_begin_a_key(self, prefix: str) -> bool:
        """Whether any valid key can have this prefix. If not, no request is needed."""
        if prefix.rpartition("/")[2] in ("", ".", ".."):
            prefix += "x"
        try:
            return len((self._base + check_key(prefix)).encode()) <= MAX_KEY_BYTES
        except ValueError:
            return False

    def _start_after(self, prefix: str, after: str) -> str:
        """Return a ``StartAfter`` that skips no wanted key on any store; empty if there is none.

        Some stores compare keys folder by folder, so that ``a/b`` comes before ``a-b``. Given
        ``after`` itself, they would skip wanted keys. So this cuts the file name in ``after`` at
        its first character that sorts before ``/``, and then drops one more character. All stores
        agree on which keys follow the result. The caller filters out the few extra keys.

        This applies only if ``after`` lies directly in the folder ``prefix``, such as ``rounds/``.
        """
        rest = after.removeprefix(prefix)
        if not prefix.endswith("/") or rest == after or "/" in rest:
            return ""
        rest = BELOW_SLASH.split(rest, maxsplit=1)[0][:-1]
        return self._base + prefix + rest if rest else ""

    def _prove(self, here: "_Process") -> None:
        """Test create-once on the store, once per process. Blocking."""
        with here.lock:
            if here.proved:
                return
            folder = f"{self._base}{RESERVED}/"
            reason = broken_condition(here.requests, folder)
            if reason is not None and not self._allow_overwrites:
                raise MailboxRefused(reason)
            here.conditions = reason is None
            here.proved = True
        here.lanes.submit(tidy, here.requests, self._base, folder)


@dataclass(slots=True)
class _Process:
    """The connections and threads of a mailbox in one process."""

    pid: int
    lanes: Lanes
    requests: Requests
    lock: threading.Lock = field(default_factory=threading.Lock)
    proved: bool = False
    """Whether ``conditions`` is known."""
    conditions: bool = True
    """Whether the store honours ``If-None-Match``."""
    takes_parts: bool = True
    """False once the store has denied a payload's parts, and has accepted it whole."""
    batches: bool = True
    """False once the store has rejected a batch deletion as unsupported."""

    def put(self, name: str, body: bytes | Body) -> bool:
        """Create an object in one request. Without conditional writes, check for it first."""
        if not self.conditions and self.requests.exists(name):
            return False
        try:
            return self.requests.put(name, body, condition=self.conditions)
        except MailboxUnavailable as error:
            if self.requests.lost_race(name, error):
                return False
            raise

    async def send_whole(self, name: str, view: memoryview, digest: str | None) -> bool:
        """Create an object with one request."""
        with _abandoning() as abandoned:
            return await self.lanes.run(self.put_view, name, view[:], digest, abandoned, bulk=True)

    async def send_parts(self, name: str, view: memoryview, digest: str | None) -> bool:
        """Create an object in parts."""
        condition = self.conditions and digest is None
        with _abandoning() as abandoned:
            return await send(self.lanes, self.requests, name, view, abandoned, condition=condition)

    def put_view(
        self, name: str, view: memoryview, digest: str | None, abandoned: threading.Event
    ) -> bool:
        """Like ``put``, but without a copy.

        It sends ``digest``, the hash in the key, as the body's sha256. It hashes ``view`` only if
        there is no ``digest`` or the store rejects it.
        """
        body = Body(view, abandoned, digest or hashlib.sha256(view).hexdigest())
        try:
            try:
                return self.put(name, body)
            except Damaged:
                actual = hashlib.sha256(view).hexdigest()
                if actual == body.sha256:
                    raise
            body.sha256 = actual  # the key only looks like a payload's
            return self.put(name, body)
        except MailboxUnavailable as error:
            if digest is None or abandoned.is_set() or not may_hide_answer(error):
                raise
            self._confirm_payload(name, error)
            return False
        finally:
            body.release()

    def _confirm_payload(self, name: str, error: MailboxUnavailable) -> None:
        """After ``error`` has cut off a payload's upload, raise unless the payload exists."""
        try:
            if self.requests.exists(name):
                return
            advice = f"; {LOST_ANSWER_ADVICE}"
        except MailboxUnavailable:
            advice = ""
        raise MailboxUnavailable(f"{error}{advice}") from error.__cause__


@contextmanager
def _abandoning() -> Generator[threading.Event]:
    """An event that is set when the block ends, so that no request reads the buffer after that."""
    abandoned = threading.Event()
    try:
        yield abandoned
    finally:
        abandoned.set()


def _checked_bucket(bucket: str) -> str:
    if not isinstance(bucket, str):
        raise TypeError(f"bucket must be a string, not {bucket!r}")
    if not bucket or ("/" in bucket and not bucket.startswith("arn:")):
        raise ValueError(
            f"bucket must be the name of a bucket, not {bucket!r}; what follows it goes into prefix"
        )
    return bucket


def _checked_prefix(prefix: str) -> str:
    if not isinstance(prefix, str):
        raise TypeError(f"prefix must be a string, not {prefix!r}")
    plain = prefix.strip("/")
    try:
        return check_key(plain) if plain else ""
    except ValueError as error:
        raise ValueError(f"prefix {prefix!r} cannot begin a key: {error}") from None


def _check_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    if not isinstance(value, str) or value not in choices:
        raise ValueError(f"{name} must be {' or '.join(map(repr, choices))}, not {value!r}")
