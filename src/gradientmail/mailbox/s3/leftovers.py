"""Removes the unfinished uploads and the probes that dead processes have left in a bucket."""

from contextlib import suppress
from datetime import timedelta
from email.utils import parsedate_to_datetime
from typing import Any

from gradientmail.errors import GradientMailError
from gradientmail.mailbox.bucket import PROBES
from gradientmail.mailbox.parts import named_hash
from gradientmail.mailbox.s3.bucket import S3Bucket

OLD = timedelta(days=1)
"""The age, by the store's clock, at which a probe or an unfinished upload counts as abandoned."""


def tidy(bucket: S3Bucket) -> None:
    """Remove the old uploads and probes of the mailbox, as far as the credentials allow.

    They cost money, but none of its listings shows them. Those of other programs stay.
    """
    with suppress(GradientMailError):
        answer = bucket.call("tidying", "list_multipart_uploads", Prefix=bucket.base)
        for upload in _old_entries(answer, "Uploads", "Initiated"):
            if "/blobs/" in f"/{upload['Key']}" and named_hash(upload["Key"]):
                bucket.abort(upload["Key"], upload["UploadId"])
    with suppress(GradientMailError):
        answer = bucket.call("tidying", "list_objects_v2", Prefix=bucket.base + PROBES)
        for probe in _old_entries(answer, "Contents", "LastModified"):
            bucket.delete(probe["Key"])


def _old_entries(answer: Any, list_field: str, time_field: str) -> list[Any]:
    now = parsedate_to_datetime(answer["ResponseMetadata"]["HTTPHeaders"]["date"])
    return [entry for entry in answer.get(list_field, ()) if now - entry[time_field] > OLD]
