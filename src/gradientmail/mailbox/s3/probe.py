"""Tests whether a bucket honours conditional writes, and removes what dead processes left."""

import secrets
import time
from contextlib import suppress
from datetime import timedelta
from email.utils import parsedate_to_datetime
from functools import partial
from typing import Any

from gradientmail.errors import GradientMailError, MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import RESERVED
from gradientmail.mailbox.parts import named_hash
from gradientmail.mailbox.s3.bucket import Bucket, persist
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
        fault = f"does not support If-None-Match ({error.__cause__})"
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
        answer = bucket.call("tidying", "list_multipart_uploads", Prefix=base)
        for upload in _old_entries(answer, "Uploads", "Initiated"):
            if "/blobs/" in f"/{upload['Key']}" and named_hash(upload["Key"]):
                bucket.abort(upload["Key"], upload["UploadId"])
    with suppress(GradientMailError):
        answer = bucket.call("tidying", "list_objects_v2", Prefix=base + PROBES)
        for probe in _old_entries(answer, "Contents", "LastModified"):
            bucket.delete(probe["Key"])


def _old_entries(answer: Any, list_field: str, time_field: str) -> list[Any]:
    now = parsedate_to_datetime(answer["ResponseMetadata"]["HTTPHeaders"]["date"])
    return [entry for entry in answer.get(list_field, ()) if now - entry[time_field] > OLD]
