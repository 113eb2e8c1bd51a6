"""A store in a bucket of AWS S3, or of any service that speaks the S3 protocol.

Create-once is S3's conditional write (``If-None-Match: *``).

A record takes one request. A payload is sent without a copy and fetched into pooled memory. Large
payloads are transferred in parallel parts.
"""

import os
import threading
from collections.abc import Buffer, Iterable, Mapping, Sequence
from functools import partial
from itertools import batched
from multiprocessing.context import get_spawning_popen
from typing import Any, Self
from urllib.parse import urlsplit

from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.base import POOLED_BYTES, Caution, flat
from gradientmail.mailbox.bucket import persist
from gradientmail.mailbox.description import StoreDescription
from gradientmail.mailbox.names import name_of
from gradientmail.mailbox.parts import MAX_WHOLE_BYTES, WHOLE_BYTES, cut, named_hash
from gradientmail.mailbox.s3.arguments import check_options, check_place, checked_parameters
from gradientmail.mailbox.s3.body import Body
from gradientmail.mailbox.s3.bucket import S3Bucket
from gradientmail.mailbox.s3.cautions import bucket_cautions
from gradientmail.mailbox.s3.client import Addressing, Checksums, Options, require_boto3
from gradientmail.mailbox.s3.leftovers import tidy
from gradientmail.mailbox.transfers import read_object, side_by_side
from gradientmail.mailbox.url_text import url_of

BATCH = 1000
"""S3 deletes at most this many keys in one request."""


class S3Mailbox:
    """Objects in an S3 bucket. Safe from many processes, machines, threads and event loops.

    boto3 finds the credentials in the environment, in ``~/.aws`` or in the machine's role. They are
    looked up again when they expire. Requests run on up to ``max_concurrency`` daemon threads of
    the instance.

    Raises ``MailboxUnavailable`` if the store does not answer, is too busy, or drops a transfer.
    Raises ``MailboxRefused``, with advice, if the bucket or a permission is missing, or if the
    store cannot give a mailbox's guarantees. Raises ``ValueError`` if a key fails ``check_key``,
    is too long together with the prefix, or lies below ``.tmp``.

    Args:
        bucket: its name, or the ARN of an access point. It is never created.
        prefix: the run's folder in the bucket; empty for the whole bucket.
        endpoint_url: the address of a store other than AWS: ``"https://…"``.
        region: the bucket's region, if boto3's configuration does not name it.
        max_concurrency: the maximum number of parallel requests, each with its own connection.
        parameters: parameters that the bucket requires in each request, by boto3's names:
            ``{"RequestPayer": "requester"}``, ``{"ServerSideEncryption": "aws:kms"}``.
            ``SSECustomerKey`` is 32 bytes, or their base64 text.
        request_checksums: ``"when_required"`` omits optional checksum headers. Cloudflare R2,
            Hugging Face and older stores do not accept them. The signature then covers the
            sha256 of each body instead.
        addressing: ``"path"`` (the bucket in the URL's path), ``"virtual"`` (in the host's name),
            or ``"auto"``: virtual at AWS, path elsewhere.
        allow_overwrites: accept a store that ignores ``If-None-Match``. Two nodes may then both
            create one object, so that a round is committed twice and a node's work is lost.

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
        check_place(bucket, prefix, endpoint_url, region)
        check_options(
            max_concurrency,
            request_checksums=request_checksums,
            addressing=addressing,
            allow_overwrites=allow_overwrites,
        )
        require_boto3()
        self.bucket = bucket
        self.prefix = prefix.strip("/")
        self.endpoint_url = endpoint_url
        self._base = f"{self.prefix}/" if self.prefix else ""
        self._allow_overwrites = allow_overwrites
        self._options: dict[str, Any] = {
            "endpoint_url": endpoint_url,
            "region": region,
            "connections": max_concurrency,
            "addressing": addressing,
            "checksums": request_checksums,
            "parameters": checked_parameters(parameters or {}),
        }
        self._process = self._connect()

    def __repr__(self) -> str:
        """A constructor call with the bucket, the prefix and the endpoint."""
        where = f", endpoint_url={self.endpoint_url!r}" if self.endpoint_url else ""
        return f"S3Mailbox({self.bucket!r}, {self.prefix!r}{where})"

    def describe_store(self) -> StoreDescription:
        """Say where the requests go, which boto3's configuration may decide, and their quota."""
        return StoreDescription(
            find_host=lambda: urlsplit(self._connected().endpoint).hostname or "",
            find_quota=lambda is_read: self._connected().quotas.get(is_read),  # noqa: PLW0108
            check_new_run=self._check_new_run,
        )

    def _check_new_run(self) -> None:
        """The store has answered by now, so its endpoint is known, even if a profile names it."""
        from gradientmail.mailbox.s3.hugging_face import check_gateway  # it imports this module

        check_gateway(self._connected().endpoint, self.bucket, self.prefix)

    def __str__(self) -> str:
        """The mailbox's URL, with its options but not a customer key."""
        given = self._options
        options = {
            "endpoint": self.endpoint_url,
            "region": given["region"],
            "checksums": given["checksums"] != "when_supported" and given["checksums"],
            "addressing": given["addressing"] != "auto" and given["addressing"],
            **{name: each for name, each in given["parameters"].items() if "Customer" not in name},
        }
        return url_of(f"s3://{self.bucket}/", self.prefix, options)

    def __copy__(self) -> Self:
        """A copy that shares the threads and connections."""
        copied = object.__new__(type(self))
        vars(copied).update(vars(self))
        return copied

    def __getstate__(self) -> dict[str, Any]:
        """Pickle only the arguments. A customer key goes only to a child process, not to a file."""
        if "SSECustomerKey" in self._options["parameters"] and get_spawning_popen() is None:
            raise TypeError(
                "an S3Mailbox with SSECustomerKey is pickled only for a child process that is "
                "being started, so that the key reaches no file. In a pool, make it in the worker"
            )
        return {name: value for name, value in vars(self).items() if name != "_process"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore the arguments, with new threads and connections."""
        vars(self).update(state)
        self._process = self._connect()

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Create ``key`` with ``data``, and wait until it is stored. Return False if it exists.

        If a payload's upload is cut off and the payload exists, this returns False, even if that
        upload has created it. If the store refuses a payload in parts, it is sent whole.
        """
        name = name_of(self._base, key)
        bucket = await self._tested()
        with flat(data) as view:
            if view.nbytes < POOLED_BYTES:
                return await bucket.lanes.run(bucket.create, name, bytes(view))
            whole_bytes = bucket.options.part_bytes or WHOLE_BYTES
            if not bucket.takes_parts:
                whole_bytes = MAX_WHOLE_BYTES
            if view.nbytes <= whole_bytes or not named_hash(name):
                return await _send_whole(bucket, name, view)
            try:
                return await _send_parts(bucket, name, view)
            except MailboxRefused:  # a policy may demand headers that parts cannot carry
                if view.nbytes > MAX_WHOLE_BYTES:
                    raise
            is_created = await _send_whole(bucket, name, view)
            bucket.takes_parts = False
            return is_created

    async def get(self, key: str, /) -> Buffer | None:
        """The object, read-only. A large object's buffer is reused after its last view is gone."""
        return await read_object(self._connected(), key)

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        """The keys that start with ``prefix`` and are greater than ``after``."""
        bucket = self._connected()
        return await bucket.lanes.run(bucket.list_keys, prefix, after)

    async def delete(self, keys: Iterable[str], /) -> None:
        """Validate all ``keys``, then delete them in batches of up to 1,000."""
        names = dict.fromkeys(name_of(self._base, key) for key in keys)
        for batch in batched(names, BATCH):
            await _delete(self._connected(), batch)

    async def folders(self, prefix: str, /) -> Sequence[str]:
        """The names of the folders directly in ``prefix``, which is empty or ends in ``/``."""
        bucket = self._connected()
        start = self._base + prefix
        return [
            name[len(start) : -1] for name in await bucket.lanes.run(bucket.list_folders, start)
        ]

    async def cautions(self) -> Sequence[Caution]:
        """Warnings if the bucket would bill deleted objects, or delete a run's objects itself."""
        bucket = await self._tested()
        return await bucket.lanes.run(bucket_cautions, bucket)

    def limit_ranges(self, most: int) -> None:
        """In this process, transfer no more than ``most`` parts of payloads at a time."""
        lanes = self._connected().lanes
        lanes.bulk_width = min(lanes.bulk_width, most)

    def _connect(self) -> S3Bucket:
        return S3Bucket(self.bucket, self._base, Options(**self._options, **self._preset()))

    def _preset(self) -> dict[str, Any]:
        """The further ``Options`` that a subclass sets for its service."""
        return {}

    def _connected(self) -> S3Bucket:
        """This process's threads and connections. A forked child gets new ones."""
        if self._process.pid != os.getpid():
            self._process = self._connect()
        return self._process

    async def _tested(self) -> S3Bucket:
        """This process's threads and connections, once the store's create-once has been tested."""
        bucket = self._connected()

        def test() -> None:
            advice = "; to take the risk, pass S3Mailbox(..., allow_overwrites=True)"
            if bucket.test_create_once(is_required=not self._allow_overwrites, advice=advice):
                bucket.lanes.submit(tidy, bucket)

        if bucket.creates_once is None:
            await bucket.lanes.run(test)
        return bucket


async def _delete(bucket: S3Bucket, names: Sequence[str]) -> None:
    """Delete objects in one request. Those that stay are deleted one by one."""
    lanes = bucket.lanes
    if len(names) == 1:
        await lanes.run(bucket.delete, names[0])
        return
    is_batch = bucket.takes_batches and all(map(str.isprintable, names))  # as XML demands
    left = await lanes.run(bucket.delete_batch, names) if is_batch else names

    async def delete_one(name: str) -> None:
        await lanes.run(persist, partial(bucket.delete, name))

    await side_by_side(delete_one, names if left is None else left, lanes.bulk_width)
    if left is None:
        bucket.takes_batches = False


async def _send_whole(bucket: S3Bucket, name: str, view: memoryview) -> bool:
    """Create an object without a copy. ``view`` may change once this call has ended."""
    abandoned = threading.Event()

    def send(own: memoryview) -> bool:
        with own:
            return bucket.create(name, Body(own, abandoned, named_hash(name)))

    try:
        return await bucket.lanes.run(send, view[:], bulk=True)
    finally:
        abandoned.set()


async def _send_parts(bucket: S3Bucket, name: str, view: memoryview) -> bool:
    """Create a payload in parts; return False if it exists.

    The upload is unconditional, because every writer of this name writes the same bytes. After a
    failure or a cancellation, it is aborted in the background.
    """
    lanes = bucket.lanes
    if await lanes.run(bucket.exists, name):
        return False
    pieces = cut(view.nbytes, lanes.bulk_width, bucket.options.part_bytes)
    abandoned = threading.Event()
    parts: list[object] = [None] * len(pieces)
    upload = await lanes.run(bucket.begin, name)

    async def send(index: int) -> None:
        start, stop = pieces[index]
        piece = view[start:stop]
        parts[index] = await lanes.run(
            bucket.put_part, name, upload, index + 1, piece, abandoned, bulk=True
        )

    try:
        await side_by_side(send, range(len(pieces)), lanes.bulk_width)
        await lanes.run(bucket.complete, name, upload, parts, abandoned)
    except BaseException:
        abandoned.set()
        lanes.submit(bucket.abort, name, upload, bulk=True)
        raise
    return True
