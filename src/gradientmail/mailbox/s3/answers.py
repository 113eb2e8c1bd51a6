"""Parses the byte range of a GET response."""

import re
from dataclasses import dataclass
from typing import Any

_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,16})-([0-9]{1,16})/([0-9]{1,16})")


@dataclass(frozen=True, slots=True)
class Content:
    """An unread response body: bytes ``start`` to ``stop`` of an object of ``total`` bytes."""

    body: Any
    start: int
    stop: int
    total: int
    etag: str | None


def content_of(answer: Any) -> Content | None:
    """The range that an answer holds; None if that is unknown or the answer contradicts itself.

    An answer with a length, no range and a status other than 206 holds the whole object.
    """
    length, told = answer.get("ContentLength"), answer.get("ContentRange")
    body, etag = answer["Body"], answer.get("ETag")
    if told is None or length == 0:
        status = answer["ResponseMetadata"]["HTTPStatusCode"]
        whole = length is not None and (length == 0 or status != 206)
        return Content(body, 0, length, length, etag) if whole else None
    match = _CONTENT_RANGE.fullmatch(told)
    if match is None:
        return None
    start, last, total = map(int, match.groups())
    if not start <= last < total or length not in (None, last + 1 - start):
        return None
    return Content(body, start, last + 1, total, etag)
