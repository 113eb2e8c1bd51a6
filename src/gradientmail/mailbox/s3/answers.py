"""Reads the byte range of a GET response, and detects answers from a web server instead of S3."""

import re
from dataclasses import dataclass
from typing import Any

_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,16})-([0-9]{1,16})/([0-9]{1,16})")


class WebPage(Exception):
    """A successful answer came from a web server, not from the store."""


def refuse_web_page(event_name: str, response_dict: Any, **_: Any) -> None:
    """Raise ``WebPage`` for a 2xx answer that cannot be from S3.

    botocore calls this for every answer. Without it, a proxy's maintenance page would count as a
    stored object.
    """
    if response_dict is None or not 200 <= response_dict["status_code"] < 300:
        return
    headers, body = response_dict["headers"], response_dict["body"]
    is_foreign = not any(name.lower().startswith("x-amz") for name in headers)
    if isinstance(body, bytes):
        is_write = event_name.endswith((".PutObject", ".UploadPart"))  # S3 sends no body then
        is_page = re.match(rb"(?i)\s*<(!doctype\s+)?html", body) is not None
        if is_page or (is_write and is_foreign and body.strip()[:1] not in (b"", b"<")):
            raise WebPage
    elif is_foreign and headers.get("content-type", "").startswith("text/html"):
        body.close()
        raise WebPage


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
