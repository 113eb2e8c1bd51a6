"""Tells what a response means: the store's answer, its refusal, or the page of something else."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from http.client import responses
from typing import Any
from urllib.parse import unquote_plus
from xml.etree.ElementTree import Element, ParseError, fromstring

from gradientmail.mailbox.s3.errors import FOREIGN, NETWORK, NO_ANSWER, Failure
from gradientmail.mailbox.s3.server import Response

REQUIRED_FIELDS = {
    **dict.fromkeys(("get_object", "put_object", "upload_part"), "ETag"),
    "create_multipart_upload": "UploadId",
    "complete_multipart_upload": "ETag",
    "list_objects_v2": "IsTruncated",
}
"""By operation, a field that every successful answer of S3 has. A proxy's 200 lacks it."""
REDIRECTS = (301, 302, 307)
"""The statuses with which S3 may point to another region."""
WRONG_REGION_CODES = ("AuthorizationHeaderMalformed", "IllegalLocationConstraintException")


@dataclass(frozen=True, slots=True)
class Answer:
    """A response, and the XML in its body. The body of an object is left unread."""

    response: Response
    document: Element | None
    """Its tags have no namespace. It is empty if there is no body, and None if that is no XML."""

    @classmethod
    def read(cls, operation: str, response: Response) -> "Answer":
        """Read ``response``, which answers ``operation``. Raises ``network_errors()``."""
        is_object = operation == "get_object" and response.status < 300
        body = b"" if is_object else response.read().strip()
        try:
            document = fromstring(body) if body else Element("")  # noqa: S314 - as botocore does
        except (ParseError, LookupError, ValueError):  # the last two are for odd encodings
            return cls(response, None)
        if "}" in document.tag:
            for element in document.iter():
                element.tag = element.tag.rpartition("}")[2]
        return cls(response, document)

    def field(self, name: str) -> str:
        """The text of a child of the document's root, or else a header; empty without either."""
        text = None if self.document is None else self.document.findtext(name)
        return text or self.response.headers.get(name.lower(), "")

    def entries(self, name: str) -> list[Element]:
        """The children of the document's root that are called ``name``."""
        return [] if self.document is None else self.document.findall(name)

    def keys(self, name: str, child: str = "Key") -> list[str]:
        """The names of the objects or folders that ``entries(name)`` have as their ``child``."""
        keys = [entry.findtext(child, "") for entry in self.entries(name)]
        return list(map(unquote_plus, keys)) if self.field("EncodingType") == "url" else keys

    @property
    def is_redirect(self) -> bool:
        """Whether the answer may mean that the bucket is in another region."""
        return self.response.status in REDIRECTS or self.field("Code") in WRONG_REGION_CODES

    @property
    def region(self) -> str:
        """The bucket's region, if the answer names it."""
        return self.field("x-amz-bucket-region") or self.field("Region")

    def failure(self, operation: str) -> Failure | None:
        """What is wrong, unless this is the store's successful answer to ``operation``."""
        status = self.response.status
        if status >= 300:
            return self._refusal(status)
        if self.document is None:
            return Failure(NO_ANSWER, NETWORK, f"the answer with status {status} is no valid XML")
        if self.document.tag == "Error":  # S3 may fail after it has sent the status
            return self._refusal(500)
        if operation not in REQUIRED_FIELDS:
            return None
        headers = self.response.headers
        has_id = "x-amz-request-id" in headers or "x-amzn-requestid" in headers
        is_page = "text/html" in headers.get("content-type", "") and not has_id
        if self.field(REQUIRED_FIELDS[operation]) and not is_page:
            return None
        self.response.close()
        flaw = "is a web page" if is_page else f"has no {REQUIRED_FIELDS[operation]}"
        return Failure(status, FOREIGN, f"the answer with status {status} {flaw}")

    def _refusal(self, status: int) -> Failure:
        errors = () if self.document is None else self.document.iter("Error")
        error = {child.tag: child.text for entry in errors for child in entry}
        if status in REDIRECTS and not error.get("Code"):
            # These parts of an address may be secret.
            target = re.sub(r"(?<=//)[^/]*@|[?#].*", "", self.field("location"))
            return Failure(status, FOREIGN, f"the answer is a redirect to {target!r}")
        return refusal(status, error or {"Message": responses.get(status)})


def refusal(status: int, error: Mapping[str, Any]) -> Failure:
    """Describe an answer with an error status. ``error`` has the fields of S3's ``<Error>``."""
    # If the answer has no code, botocore puts the status in its place.
    code = (error.get("Code") or "").removeprefix(str(status))
    message = " ".join(error[name] for name in ("Message", "Details") if error.get(name))
    words = f"the answer is {status}"
    if code:
        words += f" {code}"
    if message:
        words += f" ({message})"
    may_be_proxy = not code and status in (303, 308, 401, 403, 404, 407)
    return Failure(status, FOREIGN if may_be_proxy else code, words)
