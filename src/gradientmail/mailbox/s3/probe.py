"""Tests whether a bucket creates objects once, and removes the leftovers of dead processes."""

import secrets
import time
from contextlib import suppress
from datetime import datetime, timedelta
from email.utils import parsedate_to_datetime
from functools import partial

from gradientmail.errors import GradientMailError, MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import RESERVED
from gradientmail.mailbox.parts import named_hash
from gradientmail.mailbox.s3.answers import Answer
from gradientmail.mailbox.s3.bucket import Bucket, persist
from gradientmail.mailbox.s3.client import Request
from gradientmail.mailbox.s3.errors import status_of

PROBES = f"{RESERVED}/create-once-"
"""The start of the keys that ``broken_condition`` writes."""
APART_SECONDS = 1.1
"""Seconds to wait if a key's second write fails: Cloudflare R2 and Google allow one a second."""
OLD = timedelta(days=1)
"""The age, by the store's clock, at which a probe or an unfinished upload counts as abandoned."""


def broken_condition(bucket: Bucket, base: str) -> str | None:
    """Write an object below ``base`` twice. Return None if only the first write succeeds.

    Otherwise return what the store does wrong.
    """
    name = f"{base}{PROBES}{secrets.token_hex(8)}"
    try:
        is_created = bucket.put(name, b"1")
    except MailboxRefused as error:
        if status_of(error) not in (400, 405, 501):
            raise
        bucket.put(name, b"1", condition=False)  # fails too, unless the condition is to blame
        fault = f"does not take If-None-Match ({error.__cause__})"
    else:
        try:
            is_replaced = bucket.put(name, b"2")
        except MailboxUnavailable:
            time.sleep(APART_SECONDS)
            is_replaced = persist(partial(bucket.put, name, b"2"))
        fault = None if is_created and not is_replaced else "ignores If-None-Match"
    with suppress(GradientMailError):
        persist(partial(bucket.delete, name))
    return fault


def tidy(bucket: Bucket, base: str) -> None:
    """Remove the old uploads and probes below ``base``, as far as the credentials allow.

    They cost money, but no listing of the mailbox shows them. Those of other programs stay.
    """
    with suppress(GradientMailError):
        answer = bucket.call("tidying", Request("list_multipart_uploads", query={"prefix": base}))
        for name, upload in zip(answer.keys("Upload"), answer.entries("Upload"), strict=True):
            is_payload = "/blobs/" in f"/{name}" and named_hash(name)
            if is_payload and _is_old(upload.findtext("Initiated", ""), answer):
                bucket.abort(name, upload.findtext("UploadId", ""))
    with suppress(GradientMailError):
        answer = bucket.call("tidying", Request("list_objects_v2", query={"prefix": base + PROBES}))
        for name, probe in zip(answer.keys("Contents"), answer.entries("Contents"), strict=True):
            if _is_old(probe.findtext("LastModified", ""), answer):
                bucket.delete(name)


def _is_old(timestamp: str, answer: Answer) -> bool:
    return parsedate_to_datetime(answer.field("date")) - datetime.fromisoformat(timestamp) > OLD
