"""Single blocking requests to S3, with their errors translated."""

import base64
import hashlib
import math
import threading
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from email.utils import parsedate
from functools import partial
from random import Random
from typing import Any, NoReturn

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.events import MailboxCaution, log_events
from gradientmail.mailbox.base import MAYBE_DAMAGED, Abandoned, Unreadable
from gradientmail.mailbox.s3.advice import (
    ADVICE,
    EXPIRED_ADVICE,
    KEY_VARIABLE,
    PARTS_BILLED,
    UPLOADS_ADVICE,
)
from gradientmail.mailbox.s3.answers import Content, content_of
from gradientmail.mailbox.s3.client import (
    KEY_BYTES,
    credentials_stamp,
    make_client,
    renews_from_old_keys,
    taken_by,
)
from gradientmail.mailbox.s3.errors import (
    CODES,
    Meaning,
    asks_for_patience,
    code_of,
    is_turned_away,
    is_unclear_404,
    meaning_of,
    quotes_header,
    translate,
)
from gradientmail.mailbox.s3.parts import Body

PAUSES_SECONDS = (0.2, 0.4)
"""Seconds, before jitter, between tries of a part, a range, a conflicting put or a deletion."""
COMPLETION_PAUSES_SECONDS = (0.2, 0.4, 1.0, 2.0, 4.0)
"""Seconds between tries of a call's later requests, such as an upload's completion or a listing's
next page. These get more tries, because a failure makes the whole call start over."""
BUSY_PAUSES_SECONDS = (1.0, 2.0, 4.0, 8.0, 8.0)
"""Seconds between extra tries to send a part or complete an upload. They apply after the usual
tries, while the store answers that it is busy."""

DENIED_SECONDS = 10.0
"""While access is denied, credentials are looked up again at most once in this many seconds,
because each lookup drops all connections. A change of their file ends that pause."""

FILL_BYTES = 2**18
"""Bytes read from a connection at a time."""


class Damaged(MailboxUnavailable):
    """The bytes that reached the store did not match the request's hash; nothing was created."""


class Ended(MailboxUnavailable):
    """The store no longer knows an upload in parts, so it must begin again."""


class Requests:
    """The requests to one bucket. Blocking; safe from any thread.

    Raises ``MailboxUnavailable`` or ``MailboxRefused``, by the tables in ``errors.py``. Expected
    outcomes, such as a missing object, are returned as values.
    """

    def __init__(self, bucket: str, parameters: Mapping[str, str | bytes], **options: Any) -> None:
        """``options`` are the arguments of ``make_client``, which is called on first use."""
        self.bucket = bucket
        self._parameters = parameters
        self._options = options
        endpoint = options["endpoint_url"]
        self.where = f"bucket {bucket!r}" + (f" at {endpoint}" if endpoint else "")
        self.sends_checksums = options["checksums"] == "when_supported"
        self._lock = threading.Lock()
        self._client: Any = None
        self._answered = False
        self._abort_refused = False
        self._denied_at = -float("inf")
        self._denied_stamp: object = None
        self._random = Random()
        self.keeps_versions = False
        """Whether the response to the last put showed that the bucket keeps versions."""
        self.expiration = ""
        """The header with the earliest date at which a lifecycle rule will delete an object."""
        self.on_expiration: Callable[[str], None] = lambda _: None

    # Objects

    def put(self, name: str, body: bytes | Body, *, condition: bool = True) -> bool:
        """Create an object in one request; return False if it exists.

        If the store says that the object exists, a second request confirms that. The store checks
        the body's sha256, and a mismatch raises ``Damaged``.
        """
        params: dict[str, Any] = {"Key": name, "Body": body}
        if condition:
            params["IfNoneMatch"] = "*"
        if self.sends_checksums:
            sha256 = body.sha256 if isinstance(body, Body) else hashlib.sha256(body).hexdigest()
            # Some stores ignore a checksum unless its algorithm is named. Passing the value as well
            # keeps boto3 from computing it again.
            params["ChecksumAlgorithm"] = "SHA256"
            params["ChecksumSHA256"] = _base64(bytes.fromhex(sha256 or ""))
        for pause in (*PAUSES_SECONDS, None):
            expected = [Meaning.EXISTS, Meaning.DAMAGED]
            if pause is not None:  # the last conflict is raised, with the store's reason
                expected.append(Meaning.CONFLICT)
            answer = self.call(f"putting {name!r}", "put_object", expected, **params)
            if answer is Meaning.EXISTS and self.follow_up(partial(self.exists, name)):
                return False
            if answer is Meaning.DAMAGED:
                raise Damaged(
                    f"putting {name!r} in {self.where}: the bytes that arrived do not hash to the "
                    "sha256 that was sent with them. If this repeats, look for a proxy that alters "
                    "uploads, or try checksums=when_required in the mailbox's URL"
                )
            if not isinstance(answer, Meaning):
                self.keeps_versions = answer.get("VersionId") not in (None, "", "null")
                self._note_expiration(answer)
                return True
            self._sleep(pause or 0.0)  # a conflict, or the object was deleted before the read
        raise self._in_the_way(name)

    @property
    def expires_at_once(self) -> bool:
        """Whether a lifecycle rule has given a new object an expiry date in the past."""
        return _expiry(self.expiration) < tuple(time.gmtime())

    def _note_expiration(self, answer: Mapping[str, Any]) -> None:
        header = answer.get("Expiration") or ""
        with self._lock:
            if _expiry(header) >= _expiry(self.expiration):
                return
            self.expiration = header
        self.on_expiration(header)

    def lost_race(self, name: str, error: MailboxUnavailable) -> bool:
        """Whether a put was throttled because another writer created the object.

        Cloudflare R2 allows one write per key per second, and answers 429 to the losers of a race.
        """
        if code_of(error.__cause__ or error)[1] != 429:
            return False
        self._sleep(PAUSES_SECONDS[-1])  # the winner's write may still be under way
        with suppress(MailboxUnavailable):
            return self.exists(name)
        return False

    def _in_the_way(self, name: str) -> MailboxRefused:
        """The error for a put that fails because the key exists, though a read finds nothing."""
        return MailboxRefused(
            f"putting {name!r} in {self.where}: the store says that the key exists, but a read "
            "finds no object. Stores that keep folders do this when a folder has that name: "
            f"remove everything that begins with {name + '/'!r}"
        )

    def exists(self, name: str) -> bool:
        """Whether the object exists.

        It requests the first byte. A HEAD would not do: its answer has no body and so no error
        code, and expired credentials would show only as a 400.
        """
        found = self.open(name, 1)
        if isinstance(found, Content):
            if found.stop > 1:  # a store that ignores ranges sends the whole object
                found.body.close()
            else:
                self.fill(name, found, memoryview(bytearray(found.stop)))
        return found is not Meaning.MISSING

    def open(self, name: str, stop: int) -> Content | Meaning:
        """Request the first ``stop`` bytes of an object, for ``fill``. A store may send more.

        Returns ``MISSING`` if there is no object, and ``EMPTY`` if it has no bytes.
        """
        return self._open(name, 0, stop, (Meaning.MISSING, Meaning.EMPTY))

    def _open(
        self, name: str, start: int, stop: int, expected: Sequence[Meaning], **params: Any
    ) -> Content | Meaning:
        """Request a range, and check that the answer covers it."""
        span = f"bytes={start}-{stop - 1}"
        answer = self.call(
            f"getting {name!r}", "get_object", expected, Key=name, Range=span, **params
        )
        if isinstance(answer, Meaning):
            return answer
        found = content_of(answer)
        if found is not None and found.start == start and found.stop >= min(stop, found.total):
            return found
        answer["Body"].close()
        came = answer.get("ContentRange") or f"of {answer.get('ContentLength', 'unknown')} bytes"
        raise MailboxUnavailable(
            f"getting {name!r} from {self.where}: {span} was asked for, the answer is {came}. "
            "Bypass any proxy or cache that changes ranges"
        )

    def fill(self, name: str, found: Content, view: memoryview) -> None:
        """Read an answer's body into ``view``. The two must have the same length."""
        body, done = found.body, 0
        try:
            while done < view.nbytes:
                count = body.readinto(view[done : done + FILL_BYTES])
                if not count:
                    break
                done += count
        except Exception as error:
            self._raise(f"getting {name!r}", error, broke_off=True)
        finally:
            if done < view.nbytes:
                body.close()
        if done < view.nbytes:
            raise Unreadable(
                f"getting {name!r} from {self.where}: only {done} of {view.nbytes} bytes arrived; "
                + MAYBE_DAMAGED
            )

    def get_range(
        self, name: str, view: memoryview, start: int, *, total: int, etag: str | None
    ) -> bool:
        """Read a part of an object into ``view``; False if the object was deleted or replaced."""
        params: dict[str, Any] = {"IfMatch": etag} if etag else {}
        expected = (Meaning.MISSING, Meaning.EXISTS, Meaning.EMPTY)

        def attempt() -> bool:
            found = self._open(name, start, start + view.nbytes, expected, **params)
            if isinstance(found, Meaning):
                return False
            if (found.total, found.stop) != (total, start + view.nbytes):
                found.body.close()
                return False
            self.fill(name, found, view)
            return True

        return self._persist(attempt)

    # Objects in parts

    def begin(self, name: str) -> str:
        """Begin a multipart upload and return its id."""
        params = {"ChecksumAlgorithm": "CRC32"} if self.sends_checksums else {}
        ask = partial(self.call, f"putting {name!r}", "create_multipart_upload", Key=name, **params)
        return str(self.follow_up(ask)["UploadId"])

    def put_part(
        self, name: str, upload: str, number: int, view: memoryview, abandoned: threading.Event
    ) -> dict[str, Any]:
        """Send one part; return its entry for ``complete``."""
        body = Body(view, abandoned, None)
        part: dict[str, Any] = {"PartNumber": number}
        if self.sends_checksums:
            part["ChecksumCRC32"] = _base64(zlib.crc32(view).to_bytes(4))
        params = {"Key": name, "UploadId": upload, **part}
        if self.sends_checksums:
            params["ChecksumAlgorithm"] = "CRC32"

        def attempt() -> Any:
            if abandoned.is_set():
                raise Abandoned
            return self.call(f"putting a part of {name!r}", "upload_part", Body=body, **params)

        try:
            return {**part, "ETag": self._persist(attempt, abandoned=abandoned)["ETag"]}
        finally:
            body.release()

    def complete(
        self,
        name: str,
        upload: str,
        parts: Sequence[dict[str, Any]],
        abandoned: threading.Event,
        *,
        condition: bool,
    ) -> bool:
        """Join the parts into an object.

        With ``condition``, return False if the object exists and a read confirms that.
        """
        params = {"Key": name, "UploadId": upload, "MultipartUpload": {"Parts": list(parts)}}
        if condition:
            params["IfNoneMatch"] = "*"

        def attempt() -> Any:
            expected = (Meaning.EXISTS, Meaning.ENDED)
            answer = self.call(f"putting {name!r}", "complete_multipart_upload", expected, **params)
            is_clear = isinstance(answer, Meaning) or "ETag" in answer
            # With a condition, a read proves nothing: it could find another writer's object.
            if is_clear or (not condition and self.exists(name)):
                return answer
            raise MailboxUnavailable(
                f"putting {name!r} in {self.where}: the store did not confirm the upload"
            )

        for pause in (*PAUSES_SECONDS, 0.0):
            try:
                answer = self._persist(attempt, COMPLETION_PAUSES_SECONDS, abandoned)
            except MailboxRefused as error:
                if condition or code_of(error.__cause__ or error)[0] != "AccessDenied":
                    raise
                # A bucket's policy may demand the condition with every write.
                again = partial(self.complete, name, upload, parts, abandoned, condition=True)
                return self._after_denial(name, error, again)
            if answer is Meaning.ENDED:
                # An earlier try may have succeeded and lost its answer. With a condition the
                # object could also be another writer's, so the caller has to retry the put.
                if not condition and self.exists(name):
                    return True
                raise Ended(f"putting {name!r} in {self.where}: the upload has ended")
            if answer is not Meaning.EXISTS:
                self._note_expiration(answer)
                return True
            if self.exists(name):
                return False
            self._sleep(pause)  # deleted between the two requests
        raise self._in_the_way(name)

    def _after_denial(self, name: str, denial: MailboxRefused, again: Callable[[], bool]) -> bool:
        """Try a completion ``again``. If its ``denial`` has ended the upload, raise that."""
        with suppress(Ended):
            return again()
        if not self.exists(name):  # otherwise a try has succeeded, and lost its answer
            raise denial
        return True

    def abort(self, name: str, upload: str) -> bool:
        """Abort a multipart upload. Return False if a retry may help.

        It raises no error of the store. The first refusal is logged as a warning.
        """
        params = {"Key": name, "UploadId": upload}
        gone = (Meaning.ENDED, Meaning.MISSING)
        try:
            self.call(f"giving up {name!r}", "abort_multipart_upload", gone, **params)
        except MailboxUnavailable:
            return False
        except MailboxRefused:
            with self._lock:
                is_first, self._abort_refused = not self._abort_refused, True
            if is_first:
                detail = f"{self.where} refused to abort an unfinished upload, so {PARTS_BILLED}"
                log_events(MailboxCaution(subject="uploads", detail=detail, advice=UPLOADS_ADVICE))
            return False  # keys or policies may be changing
        return True

    # Listing and deleting

    def list_names(self, prefix: str, start_after: str) -> list[str]:
        """The names with ``prefix``, in the store's order. A store may ignore ``start_after``."""
        names: list[str] = []
        params: dict[str, Any] = {"StartAfter": start_after} if start_after else {}
        seen: set[str] = set()
        while True:
            ask = partial(
                self.call, f"listing {prefix!r}", "list_objects_v2", Prefix=prefix, **params
            )
            # Retry later pages here, since the caller's retry would start from the first page.
            answer = self._persist(ask, COMPLETION_PAUSES_SECONDS) if seen else ask()
            names.extend(one["Key"] for one in answer.get("Contents", ()))
            token = answer.get("NextContinuationToken")
            if not answer.get("IsTruncated"):
                return names
            if not token or token in seen:
                raise MailboxUnavailable(
                    f"listing {prefix!r} of {self.where}: the store says that there is more, but "
                    "gives no new continuation token"
                )
            seen.add(token)
            params["ContinuationToken"] = token

    def delete_one(self, name: str) -> None:
        """Remove an object."""
        self.call(f"deleting {name!r}", "delete_object", (Meaning.MISSING,), Key=name)

    def delete_batch(self, names: Sequence[str]) -> bool:
        """Remove up to 1,000 objects in one request; False if the store does not support that."""
        left, advice = list(names), ""
        for pause in (*PAUSES_SECONDS, 0.0):
            answer = self.call(
                f"deleting {len(left)} objects",
                "delete_objects",
                (Meaning.UNSUPPORTED,),
                Delete={"Objects": [{"Key": name} for name in left], "Quiet": True},
            )
            if answer is Meaning.UNSUPPORTED:
                return False
            errors = answer.get("Errors", ())
            left, advice = self._not_deleted(errors), ""
            if not left:
                return True
            if CODES.get(code := errors[0].get("Code", "")) is Meaning.EXPIRED:  # MinIO's way
                advice = f"; {code}: {ADVICE.get(code, EXPIRED_ADVICE)}"
                with self._lock:
                    self._client = None  # a new client looks up the credentials again
            self._sleep(pause)
        raise MailboxUnavailable(
            f"deleting in {self.where}: {len(left)} objects are still there, such as {left[0]!r}"
            + advice
        )

    def _not_deleted(self, errors: Sequence[dict[str, str]]) -> list[str]:
        """Return the names to retry. Raise ``MailboxRefused`` if the store refused a deletion."""
        again: list[str] = []
        for error in errors:
            name, code = error.get("Key", ""), error.get("Code", "")
            meaning = CODES.get(code, Meaning.REFUSED)
            if meaning in (Meaning.UNAVAILABLE, Meaning.CONFLICT, Meaning.EXPIRED):
                again.append(name)
            elif meaning is not Meaning.MISSING:
                raise MailboxRefused(
                    f"deleting {name!r} in {self.where}: {code} ({error.get('Message', '')}); "
                    "allow these credentials s3:DeleteObject on it, and see that it is not locked"
                )
        return again

    # Single requests and their retries

    def call(
        self, doing: str, operation: str, expected: Sequence[Meaning] = (), /, **params: Any
    ) -> Any:
        """Make one request; return the answer, or the ``Meaning`` of an ``expected`` error.

        If the credentials have expired or were revoked, it looks them up again and retries once.
        """
        denied: Exception | None = None
        for last in (False, True):
            client = None
            if isinstance(params.get("Body"), Body):
                params["Body"].seek(0)
            try:
                client = self.client()
                answer = getattr(client, operation)(
                    Bucket=self.bucket, **self._wanted(client, operation), **params
                )
            except Exception as error:
                meaning = meaning_of(error)
                if Meaning.MISSING in expected and is_unclear_404(error):
                    # Stores differ in their 404 for a missing object, so a listing decides. It
                    # also rules out a proxy's 404, because the proxy would fail the listing too.
                    name = params["Key"]
                    is_listed = name in self.follow_up(partial(self.list_names, name, ""))
                    if is_listed and not last:
                        continue  # the object may have been created since the request
                    meaning = Meaning.REFUSED if is_listed else Meaning.MISSING
                if denied and meaning is Meaning.ENDED:
                    self._raise(doing, denied)  # Garage ends an upload whose completion it denies
                if "MultipartUpload" in params and code_of(error)[0] == "AccessDenied":
                    denied = error
                if meaning in expected:
                    self._answered = True
                    return meaning
                if last or not self._renew(client, error):
                    self._raise(doing, error)
            else:
                self._answered = True
                return answer
        raise AssertionError("unreachable")

    def _renew(self, client: Any, error: Exception) -> bool:
        """Drop ``client`` if its credentials may be outdated. Return whether to try a new one."""
        meaning, now = meaning_of(error), time.monotonic()
        status = code_of(error)[1] if meaning is Meaning.REFUSED else 0
        # A malformed key gets a 400. Most have other causes, so only the next call tries new keys.
        is_unclear = status == 400 or meaning is Meaning.BLOCKED
        may_be_revoked = status == 403 or (self._answered and is_unclear)
        if not (may_be_revoked or meaning is Meaning.EXPIRED):
            return False
        with self._lock:
            if self._client is not client:  # another thread has dropped it already
                return True
            if may_be_revoked:
                stamp = credentials_stamp()
                if now - self._denied_at < DENIED_SECONDS and stamp == self._denied_stamp:
                    return False
                self._denied_at, self._denied_stamp = now, stamp
            self._client = None  # a new client looks up the credentials again
        return status != 400

    def _wanted(self, client: Any, operation: str) -> dict[str, str | bytes]:
        """The parameters that the bucket requires and that this operation takes."""
        if not self._parameters:
            return {}
        taken = taken_by(client, operation)
        return {name: value for name, value in self._parameters.items() if name in taken}

    def client(self) -> Any:
        """The boto3 client, made when it is first needed, and again if its keys were replaced."""
        with self._lock:
            if self._client is None or renews_from_old_keys(self._client):
                try:
                    self._client = make_client(**self._options)
                except (AttributeError, TypeError) as error:
                    raise MailboxRefused(
                        f"boto3 cannot use its configuration ({error}): check ~/.aws/config or "
                        "$AWS_CONFIG_FILE. The lines below a key such as `s3 =` must be indented"
                    ) from error
            return self._client

    def _raise(self, doing: str, error: Exception, *, broke_off: bool = False) -> NoReturn:
        """Raise the translation of ``error``. Set ``broke_off`` if an answer's body ended early."""
        key = self._parameters.get("SSECustomerKey")
        if key and len(key) != KEY_BYTES and code_of(error)[0] == "InvalidArgument":
            raise MailboxRefused(
                f"{doing} in {self.where}: SSECustomerKey must be {KEY_BYTES} bytes or their "
                f"base64 text, and this one has {len(key)} bytes"
            ) from error
        told = translate(error, f"{doing} in {self.where}", answered=self._answered)
        if told is error:
            raise error
        if key and code_of(error)[0] == "AccessDenied" and doing.startswith("getting"):
            told = MailboxRefused(
                f"{told}. A store also denies a read with the wrong customer key: check "
                f"{KEY_VARIABLE} or SSECustomerKey"
            )
        has_failed = code_of(error)[1] == 500 or code_of(error)[0] == "SlowDownRead"  # MinIO's
        is_unread = broke_off or (doing.startswith("getting") and has_failed)
        if is_unread and isinstance(told, MailboxUnavailable):
            told = Unreadable(f"{told}; {MAYBE_DAMAGED}")
        raise told from (None if quotes_header(error) else error)

    def follow_up[T](self, attempt: Callable[[], T]) -> T:
        """Make a request that directly follows another one, and repeat it while it is throttled.

        A store that spaces requests throttles the second of a pair every time. The caller's retry
        would start with the first request, and so would never succeed. The same holds for a load
        balancer with a dead server.
        """
        for pause in COMPLETION_PAUSES_SECONDS:
            try:
                return attempt()
            except MailboxUnavailable as error:
                if not is_turned_away(error):
                    raise
            self._sleep(pause)
        return attempt()

    def _persist[T](
        self,
        attempt: Callable[[], T],
        pauses: Sequence[float] | None = None,
        abandoned: threading.Event | None = None,
    ) -> T:
        """Retry one part of a transfer a few times, before the whole transfer fails.

        Only uploads pass ``abandoned``. Setting it ends any pause. Uploads also get extra tries
        while the store is busy, because a new upload would send all parts again.
        """
        usual = iter(PAUSES_SECONDS if pauses is None else pauses)
        longer = iter(() if abandoned is None else BUSY_PAUSES_SECONDS)
        while True:
            try:
                return attempt()
            except MailboxUnavailable as error:
                pause = next(usual, None)
                if pause is None and asks_for_patience(error.__cause__ or error):
                    pause = next(longer, None)
                if pause is None or self._sleep(pause, abandoned):
                    raise

    def _sleep(self, pause: float, abandoned: threading.Event | None = None) -> bool:
        """Wait a random 50 to 100 % of ``pause``; return True if ``abandoned`` ended the wait."""
        return (abandoned or threading.Event()).wait(pause * self._random.uniform(0.5, 1.0))


def _expiry(header: str) -> tuple[float, ...]:
    """The date in an ``x-amz-expiration`` header, for comparing; infinity if it has none."""
    return parsedate(header.partition('expiry-date="')[2].partition('"')[0]) or (math.inf,)


def _base64(digest: bytes) -> str:
    return base64.b64encode(digest).decode()
