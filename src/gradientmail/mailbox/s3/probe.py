"""Tests whether a bucket can be a mailbox, and removes the leftovers of dead processes."""

import re
import secrets
import time
from contextlib import suppress
from datetime import timedelta
from email.utils import parsedate_to_datetime
from functools import partial
from typing import Any

from gradientmail.errors import GradientMailError, MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.s3.advice import NO_CHECKSUMS
from gradientmail.mailbox.s3.errors import code_of, is_turned_away
from gradientmail.mailbox.s3.parts import named_hash
from gradientmail.mailbox.s3.requests import Requests

OLD = timedelta(days=1)
"""The age, by the store's clock, at which an unfinished upload counts as abandoned."""

PROBE = re.compile(r"create-once-[0-9a-f]{16}(-without)?")
"""Matches the names of the objects that ``broken_condition`` writes."""

APART_SECONDS = 1.1
"""Seconds between two writes of one key: Cloudflare R2 and Google allow one per second."""

NEEDED = (
    "two nodes that create one object at the same moment would both believe that it is theirs, and "
    "work would be lost. Use a store that honours conditional writes (AWS S3, Cloudflare R2, MinIO "
    "or SeaweedFS in a current version), or a shared folder with FilesystemMailbox; to take the "
    "risk, pass S3Mailbox(..., allow_overwrites=True)"
)
EXPIRES_AT_ONCE = (
    "deletes new objects at once, because a lifecycle rule has an expiry date in the past: remove "
    "that rule, or use a prefix that it does not cover"
)
SIGNED_CHECKSUMS = (
    "accepts reads, but answers writes with SignatureDoesNotMatch, so the secret key is right. "
    f"Some stores, such as Google's, answer so to checksums: pass {NO_CHECKSUMS}. "
    "If that does not help, a proxy changes the request"
)


def broken_condition(requests: Requests, folder: str, *, again: bool = True) -> str | None:
    """Test create-once in this bucket; return the reason if it fails, or None if it works.

    It writes an object in ``folder`` twice, expects the second write to fail, and removes it. If
    only the conditional write is refused, it tests ``again``, since that refusal may have passed.
    """
    name = f"{folder}create-once-{secrets.token_hex(8)}"
    remove = partial(requests.delete_one, name)
    try:
        first = _put(requests, name, b"1", may_be_ours=True)
        remove = partial(requests.follow_up, remove)  # the object exists, so it is worth retries
        time.sleep(APART_SECONDS)
        second = _put(requests, name, b"2")
    except (MailboxRefused, MailboxUnavailable) as error:
        if _dislikes_checksums(requests, name, error):
            if again:  # the secret may have been replaced between the write and the read
                return broken_condition(requests, folder, again=False)
            raise MailboxRefused(f"{requests.where} {SIGNED_CHECKSUMS}") from error
        if isinstance(error, MailboxUnavailable):
            raise
        was_read = getattr(error.__cause__, "operation_name", "") == "GetObject"
        if was_read or not _can_write(requests, f"{name}-without"):
            raise  # the condition is not to blame
        if again:
            return broken_condition(requests, folder, again=False)
        return f"{requests.where} does not take If-None-Match ({error}), so that {NEEDED}"
    finally:
        with suppress(GradientMailError):
            remove()
    if not first:
        return f"{requests.where} says that {name!r}, drawn at random, exists already; {NEEDED}"
    if second and requests.expires_at_once:
        raise MailboxRefused(f"{requests.where} {EXPIRES_AT_ONCE}")
    if second:
        return f"{requests.where} ignores If-None-Match: it made one object twice. So {NEEDED}"
    return None


def _put(requests: Requests, name: str, body: bytes, *, may_be_ours: bool = False) -> bool:
    """Create an object, with one more try if the request is turned away.

    With ``may_be_ours``, an object that exists after a failed try counts as created by that try.
    """
    try:
        return requests.put(name, body)
    except MailboxUnavailable as error:
        if not is_turned_away(error):
            raise
    time.sleep(APART_SECONDS)
    return requests.put(name, body) or may_be_ours


def _dislikes_checksums(requests: Requests, name: str, error: Exception) -> bool:
    """Whether the store has called a write's signature wrong, but accepts that of a read."""
    if requests.sends_checksums and code_of(error.__cause__ or error)[0] == "SignatureDoesNotMatch":
        with suppress(GradientMailError):
            requests.exists(name)
            return True
    return False


def _can_write(requests: Requests, name: str) -> bool:
    """Whether the store takes an object without a condition."""
    with suppress(GradientMailError):
        requests.follow_up(partial(requests.put, name, b"1", condition=False))
        requests.follow_up(partial(requests.delete_one, name))
        return True
    return False


def tidy(requests: Requests, base: str, folder: str) -> None:
    """Remove what killed processes left: payloads' uploads below ``base``, probes in ``folder``.

    These leftovers cost money, but no mailbox listing shows them. They are removed only if they
    are older than ``OLD``, and if the store and the credentials allow listing them. Other programs
    may use the same prefix, so their uploads and objects stay.
    """
    with suppress(GradientMailError, KeyError, TypeError, ValueError):
        answer = requests.call("tidying", "list_multipart_uploads", Prefix=base)
        for one in _old(answer, "Uploads", "Initiated"):
            if "/blobs/" in f"/{one['Key']}" and named_hash(one["Key"]):
                requests.abort(one["Key"], one["UploadId"])
    with suppress(GradientMailError, KeyError, TypeError, ValueError):
        answer = requests.call("tidying", "list_objects_v2", Prefix=folder)
        for one in _old(answer, "Contents", "LastModified"):
            if PROBE.fullmatch(one["Key"].removeprefix(folder)):
                requests.delete_one(one["Key"])


def _old(answer: Any, what: str, since: str) -> list[Any]:
    now = parsedate_to_datetime(answer["ResponseMetadata"]["HTTPHeaders"]["date"])
    return [one for one in answer.get(what, ()) if now - one[since] > OLD]
