"""Reads the byte range of a GET response, and detects answers from a web server instead of S3."""

import re
from codecs import BOM_UTF8
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,16})-([0-9]{1,16})/([0-9]{1,16})")
_ANSWERED_IN_XML = ("ListObjectsV2", "CreateMultipartUpload", "CompleteMultipartUpload")
_ERROR_WITH_NAMESPACE = re.compile(rb"[^<]*(?:<\?xml[^>]*>\s*)?<Error\s[^>]*>")
_ABOUT_OBJECTS = ("GetObject", "PutObject")


class WebPage(Exception):
    """A successful answer came from a web server, not from the store."""


class NoETag(WebPage):
    """The answer to a part lacks the ETag, without which its upload cannot be completed."""


class AnswerCheck:
    """Raises ``WebPage`` for a 2xx answer that cannot be from S3. botocore calls it for each one.

    Without it, a proxy's maintenance page or empty answer would count as a stored object. A store
    marks its answers about objects with a request id or an ETag. Very simple stores do not, so the
    mark is required only after the store has sent one.
    """

    def __init__(self) -> None:
        self._marked = {"UploadPart"}
        """The operations whose answers must be marked."""

    def __call__(self, event_name: str, response_dict: Any, **_: Any) -> None:
        """Check the answer to the operation that ``event_name`` ends with."""
        if response_dict is None or not 200 <= response_dict["status_code"] < 300:
            return
        operation = event_name.rpartition(".")[2]
        headers, body = response_dict["headers"], response_dict["body"]
        is_marked = _has_request_id(headers) or "etag" in headers
        lacks_mark = operation in self._marked and not is_marked
        if operation == "UploadPart" and not body and "etag" not in headers:
            raise NoETag if is_marked else WebPage
        if isinstance(body, bytes):
            if lacks_mark or not _has_form_of(operation, headers, body):
                raise WebPage
        elif lacks_mark or says_html(headers):  # an object's bytes may be anything
            body.close()
            raise WebPage
        if is_marked and operation in _ABOUT_OBJECTS:
            self._marked.add(operation)


def drop_error_namespace(response_dict: Any, **_: Any) -> None:
    """Rewrite ``<Error xmlns="…">`` as ``<Error>``, the only form that botocore recognizes.

    S3 may send an error with status 200. Unrecognized, it would count as a completed upload, a
    finished deletion or an empty listing.
    """
    body = response_dict["body"]
    if isinstance(body, bytes) and (found := _ERROR_WITH_NAMESPACE.match(body)):
        response_dict["body"] = b"<Error>" + body[found.end() :]
        if response_dict["status_code"] == 200:
            response_dict["status_code"] = 500  # botocore has made its own check already


def keep_words(response_dict: Any, parsed_response: Any, **_: Any) -> None:
    """If an error's body is not S3's XML, use its reason, title, JSON or first line as message.

    botocore would keep only the name of the status.
    """
    error = (parsed_response or {}).get("Error")
    if error is None or error.get("Code", "") not in ("", str(response_dict["status_code"])):
        return
    if isinstance(body := response_dict["body"], bytes):
        text = body[:4096].decode(errors="replace").strip()
        if text.startswith("{"):  # JSON, often on several lines
            text = " ".join(text.split())
        found = re.search(r"(?i)<title>([^<]+)" if "<" in text else r"(.+)", text)
        found = re.search(r"(?m)^Reason: ([^<\n]+)", text) or found  # Apache's title omits it
        if found and (words := found[1].strip()).isprintable():
            error["Message"] = words


def _has_form_of(operation: str, headers: Mapping[str, str], body: bytes) -> bool:
    """Whether a body has the form that S3 gives it: XML, or for some operations nothing."""
    start = body.removeprefix(BOM_UTF8).lstrip()[:1024].lower()
    if b"<html" in start or b"<!doctype html" in start:
        return False
    if operation not in _ANSWERED_IN_XML and (not start or _has_request_id(headers)):
        return True
    return start.startswith(b"<?xml" if says_html(headers) else b"<")


def _has_request_id(headers: Mapping[str, str]) -> bool:
    return "x-amz-request-id" in headers or "x-amzn-requestid" in headers


def says_html(headers: Mapping[str, str]) -> bool:
    """Whether the content type is HTML, in an answer that has no request id of a store."""
    return headers.get("content-type", "").startswith("text/html") and not _has_request_id(headers)


def is_for_people(headers: Mapping[str, str]) -> bool:
    """Whether an answer is HTML or plain text, and has no request id of a store."""
    is_text = headers.get("content-type", "").startswith(("text/html", "text/plain"))
    return is_text and not _has_request_id(headers)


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
    if etag and etag.startswith("W/"):  # a proxy has weakened it, and ``If-Match`` would fail
        etag = None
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
