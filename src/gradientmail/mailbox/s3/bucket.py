"""Makes the blocking requests of ``S3Mailbox`` to one bucket."""

import base64
import hashlib
import math
import os
import re
import threading
import time
import zlib
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import partial
from io import BytesIO
from typing import Any

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import MAYBE_DAMAGED, Unreadable
from gradientmail.mailbox.bucket import Bucket, Content, persist
from gradientmail.mailbox.quota import Quota
from gradientmail.mailbox.s3.body import Body
from gradientmail.mailbox.s3.client import Client, Options
from gradientmail.mailbox.s3.errors import CREDENTIALS, Failure, status_of, translate
from gradientmail.utils.lanes import Lanes

RACE_SECONDS = 0.4
"""Seconds that the loser of a race leaves the winner to finish its write."""
RENEW_SECONDS = 5.0
"""Credentials are looked up again at most this often, since that drops all connections."""
TIMEOUTS_SECONDS = (30.0, 120.0, 480.0, 1800.0)
"""Seconds to wait for an answer. Only slow uploads get more than the first."""
FILL_BYTES = 2**18
"""Bytes read from a connection at a time."""
DIRECTORY_BUCKETS = ("--x-s3", "--xa-s3")
"""The ends of the names of directory buckets, and of their access points."""


class S3Bucket(Bucket):
    """The threads and connections of an ``S3Mailbox`` in one process, and the requests on them."""

    def __init__(self, name: str, base: str, options: Options) -> None:
        at = f" at {options.endpoint_url}" if options.endpoint_url else ""
        lanes = Lanes(options.connections, f"gradientmail-s3-{name}")
        super().__init__(f"bucket {name!r}{at}", base, lanes)
        self.options = options
        self.pid = os.getpid()
        self.takes_parts = True
        """False once the store has refused a payload in parts, and has accepted it whole."""
        self.takes_batches = True
        """False once the store has refused a batch of deletions, and accepted them one by one."""
        self.last_put: Mapping[str, Any] = {}
        """The answer to the last put that created an object."""
        self._name = name
        self._sends_checksums = options.checksums == "when_supported"
        self._lock = threading.Lock()
        self.quotas: dict[bool, Quota] = {}
        """The quotas that the store has stated last, for reads (True) and other requests."""
        self._client = Client(options, self.quotas)
        self._renewed_at = -math.inf
        self._answered = False

    @property
    def endpoint(self) -> str:
        """The URL that requests have gone to."""
        return self._client.endpoint

    # Writing

    def put(self, name: str, body: bytes | Body, *, condition: bool = True) -> bool:
        """Write an object in one request. With ``condition``, return False if it exists."""
        params: dict[str, Any] = {"IfNoneMatch": "*"} if condition else {}
        if self._sends_checksums:
            # Some stores ignore a checksum unless its algorithm is named.
            sha256 = body.sha256() if isinstance(body, Body) else hashlib.sha256(body).digest()
            params |= {"ChecksumAlgorithm": "SHA256", "ChecksumSHA256": _base64(sha256)}
        doing = f"putting {name!r}"
        answer = self.call(doing, "put_object", (304, 412), Key=name, Body=body, **params)
        if isinstance(answer, Failure):
            return False
        self.last_put = answer
        return True

    def create(self, name: str, body: bytes | Body, *, again: bool = True) -> bool:
        """Like ``put`` with the condition, for stores that do not always say 412 to a loser.

        AWS answers 409 during a race, and Cloudflare R2 429. A store may also cut off the upload
        of a payload that it has. In each case a read tells whether the object exists.

        On a store without conditions, it looks for the object first.
        """
        if not self.creates_once:
            return not self.exists(name) and self.put(name, body, condition=False)
        try:
            return self.put(name, body)
        except MailboxUnavailable as error:
            is_race = status_of(error) in (409, 429)
            if is_race:
                time.sleep(RACE_SECONDS)
            is_payload = isinstance(body, Body) and body.named_hash
            if (is_race or is_payload) and self.exists(name):
                return False
            if not (is_race and again):
                raise
        return self.create(name, body, again=False)

    def _broken_condition(self, name: str) -> str | None:
        try:
            return super()._broken_condition(name)
        except MailboxRefused as error:
            if status_of(error) not in (400, 405, 501):
                raise
            self.put(name, b"1", condition=False)  # fails too, unless the condition is to blame
            self._remove_probe(name)
            return f"does not support If-None-Match ({error.__cause__})"

    def begin(self, name: str) -> str:
        """Begin an upload in parts, and return its id."""
        params = {"ChecksumAlgorithm": "CRC32"} if self._sends_checksums else {}
        request = partial(
            self.call, f"putting {name!r}", "create_multipart_upload", Key=name, **params
        )
        return persist(request)["UploadId"]

    def put_part(
        self, name: str, upload: str, number: int, view: memoryview, abandoned: threading.Event
    ) -> dict[str, Any]:
        """Send one part; return its entry for ``complete``."""
        part: dict[str, Any] = {"PartNumber": number}
        params = {"Key": name, "UploadId": upload}
        if self._sends_checksums:
            part["ChecksumCRC32"] = _base64(zlib.crc32(view).to_bytes(4))
            params["ChecksumAlgorithm"] = "CRC32"
        with view:
            body = Body(view, abandoned)
            doing = f"putting a part of {name!r}"
            request = partial(self.call, doing, "upload_part", Body=body, **params, **part)
            answer = persist(request, abandoned)
            return {**part, "ETag": answer["ETag"]}

    def complete(
        self, name: str, upload: str, parts: Sequence[object], abandoned: threading.Event
    ) -> None:
        """Join the parts into an object."""
        doing = f"putting {name!r}"
        params = {"Key": name, "UploadId": upload, "MultipartUpload": {"Parts": parts}}
        request = partial(self.call, doing, "complete_multipart_upload", (404,), **params)
        answer = persist(request, abandoned)
        # The upload is unknown also if an earlier try has completed it, and lost its answer.
        if isinstance(answer, Failure) and not persist(partial(self.exists, name), abandoned):
            raise self._error(doing, answer) from answer

    def abort(self, name: str, upload: str) -> None:
        """Remove the parts of an upload."""
        params = {"Key": name, "UploadId": upload}
        persist(
            partial(self.call, f"aborting {name!r}", "abort_multipart_upload", (404,), **params)
        )

    # Reading

    def open(self, name: str, start: int, stop: int) -> Content | None:
        """Request a range of an object, for ``fill``; None if the object is missing.

        A store that ignores ranges sends the whole object. Past its end, ``total`` is 0.
        """
        doing = f"getting {name!r}"
        span = f"bytes={start}-{stop - 1}"
        answer = self.call(doing, "get_object", (404, 416), Key=name, Range=span)
        if isinstance(answer, Failure):
            if answer.status == 416:
                return Content(BytesIO(), stop=0, total=0)
            if answer.code != "NoSuchKey":
                self._confirm_missing(doing, name, str(answer))
            return None
        first, end, total = _range_of(answer)
        if first == start and min(stop, total) <= end <= total:
            return Content(answer["Body"], end, total, answer["ETag"])
        answer["Body"].close()
        raise MailboxUnavailable(
            f"{doing} in {self.where}: the answer does not hold {span}. Bypass any proxy or cache "
            "that changes ranges"
        )

    def fill(self, name: str, found: Content, view: memoryview) -> None:
        """Read an answer's body into ``view``, which has the same length."""
        done = 0
        try:
            while done < view.nbytes:
                count = found.body.readinto(view[done : done + FILL_BYTES])
                if not count:
                    raise EOFError
                done += count
            found.body.read(1)  # finds the end of an answer in chunks, which keeps the connection
        except Exception as error:  # botocore translates only some of urllib3's errors here
            found.body.close()
            raise self._cut_short(name, done, view.nbytes, type(error).__name__) from error

    def exists(self, name: str) -> bool:
        """Whether the object exists. It reads one byte, as the errors of a HEAD have no code."""
        found = self.open(name, 0, 1)
        if found is None:
            return False
        if found.stop > 1:  # the store ignores ranges
            found.body.close()
        else:
            self.fill(name, found, memoryview(bytearray(found.stop)))  # keeps the connection
        return True

    def list_names(self, prefix: str, start_after: str = "") -> list[str]:
        """The names with ``prefix``, in the store's order. A store may ignore ``start_after``.

        A directory bucket (S3 Express) lists only whole folders, so it may return more names.
        """
        if self._name.endswith(DIRECTORY_BUCKETS):
            prefix = prefix[: prefix.rfind("/") + 1]
            start_after = ""
        params = {"Prefix": prefix}
        if start_after:
            params["StartAfter"] = start_after
        return [entry["Key"] for page in self._pages(params) for entry in page.get("Contents", ())]

    def list_folders(self, prefix: str) -> list[str]:
        """The folders directly in ``prefix``, each with that prefix and a final ``/``."""
        pages = self._pages({"Prefix": prefix, "Delimiter": "/"})
        return [entry["Prefix"] for page in pages for entry in page.get("CommonPrefixes", ())]

    def _pages(self, params: dict[str, str]) -> Iterator[Any]:
        prefix = params["Prefix"]
        request = partial(self.call, f"listing {prefix!r}", "list_objects_v2", **params)
        spent_tokens = {None, ""}
        page = request()
        while True:
            yield page
            if not page["IsTruncated"]:
                return
            token = page.get("NextContinuationToken")
            if token in spent_tokens:
                raise MailboxUnavailable(
                    f"listing {prefix!r} in {self.where}: the pagination never ends"
                )
            spent_tokens.add(token)
            page = persist(partial(request, ContinuationToken=token))

    # Deleting

    def delete(self, name: str) -> None:
        """Remove an object, if it exists."""
        doing = f"deleting {name!r}"
        answer = self.call(doing, "delete_object", (404,), Key=name)
        if isinstance(answer, Failure) and answer.code != "NoSuchKey":
            self._confirm_missing(doing, name, str(answer))

    def delete_batch(self, names: Sequence[str]) -> Sequence[str] | None:
        """Remove up to 1,000 objects, and return those that stay. None if the store refuses."""
        batch = {"Objects": [{"Key": name} for name in names], "Quiet": True}
        doing = f"deleting {len(names)} objects"
        answer = self.call(doing, "delete_objects", (400, 403, 405, 501), Delete=batch)
        if isinstance(answer, Failure):
            return None
        return [error["Key"] for error in answer.get("Errors", ())]

    # One request

    def call(
        self, doing: str, operation: str, expected: Container[int] = (), /, **params: Any
    ) -> Any:
        """Return the answer to one of boto3's operations, or a ``Failure`` that is ``expected``.

        If the credentials may be to blame, it looks them up again and repeats the request.
        """
        client = self._client
        answer = self._request(client, operation, params)
        if isinstance(answer, Failure) and self._renew(client, answer):
            answer = self._request(self._client, operation, params)
        if not isinstance(answer, Failure):
            self._answered = True
            return answer
        if answer.code == "NoSuchKey":
            self._answered = True
        if answer.status in expected:
            return answer
        if operation == "get_object" and (answer.status == 500 or answer.code == "SlowDownRead"):
            raise Unreadable(f"{self._error(doing, answer)}; {MAYBE_DAMAGED}") from answer
        raise self._error(doing, answer) from answer

    def _request(self, client: Client, operation: str, params: Mapping[str, Any]) -> Any:
        params = {"Bucket": self._name, **params}
        body = params.get("Body")
        if not isinstance(body, Body):
            return client.request(operation, TIMEOUTS_SECONDS[0], params)
        body.seek(0)
        with self._timed(len(body), TIMEOUTS_SECONDS) as seconds:
            return client.request(operation, seconds, params)

    def _renew(self, client: Client, failure: Failure) -> bool:
        """Replace ``client`` if other credentials may help. Return whether there is a new one."""
        if failure.status not in (400, 401, 403) and failure.code != CREDENTIALS:
            return False
        with self._lock:
            if self._client is client and time.monotonic() - self._renewed_at >= RENEW_SECONDS:
                self._client = Client(self.options, self.quotas)
                self._renewed_at = time.monotonic()
            return self._client is not client

    def _error(self, doing: str, failure: Failure) -> Exception:
        doing = f"{doing} in {self.where}"
        return translate(failure, doing, answered=self._answered, hints=self.options.hints)


def _range_of(answer: Mapping[str, Any]) -> tuple[int, int, int]:
    """Where an answer's bytes start and stop, and the object's size. All are -1 if unknown."""
    length = answer.get("ContentLength")
    found = re.fullmatch(r"bytes (\d+)-(\d+)/(\d+)", answer.get("ContentRange", ""))
    if found:
        start, last, total = map(int, found.groups())
        if length in (None, last + 1 - start):
            return start, last + 1, total
    if length == 0 or (length and answer["ResponseMetadata"]["HTTPStatusCode"] == 200):
        return 0, length, length
    return -1, -1, -1


def _base64(digest: bytes) -> str:
    return base64.b64encode(digest).decode()
