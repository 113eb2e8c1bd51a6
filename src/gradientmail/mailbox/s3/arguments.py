"""Checks the arguments of ``S3Mailbox``. No error repeats a secret."""

import base64
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import get_args
from urllib.parse import urlsplit

from gradientmail.mailbox.base import check_key
from gradientmail.mailbox.s3.client import Addressing, Checksums

PARAMETERS = (
    "RequestPayer",
    "ExpectedBucketOwner",
    "StorageClass",
    "ACL",
    "ServerSideEncryption",
    "SSEKMSKeyId",
    "SSEKMSEncryptionContext",
    "SSECustomerAlgorithm",
    "SSECustomerKey",
)
"""Parameters that a bucket may require with each request, by boto3's names."""
CHOICES = {
    "request_checksums": get_args(Checksums.__value__),
    "addressing": get_args(Addressing.__value__),
    "allow_overwrites": (True, False),
}
MOST_CONNECTIONS = 1000
"""The limit on ``max_concurrency``, since the connection pool allocates all its slots up front."""


def check_place(bucket: str, prefix: str, endpoint_url: str | None, region: str | None) -> None:
    """Raise ``TypeError`` or ``ValueError`` unless these can name a folder in a bucket."""
    texts = (bucket, prefix, endpoint_url or "", region or "")
    if not all(isinstance(text, str) for text in texts):
        raise TypeError("bucket, prefix, endpoint_url and region must be strings")
    if not bucket or ("/" in bucket and not bucket.startswith("arn:")):
        raise ValueError("bucket must be the name of a bucket; what follows it goes into prefix")
    try:
        check_key(prefix.strip("/") or "any")
    except ValueError as error:
        raise ValueError(f"prefix cannot begin a key: {error}") from None
    if endpoint_url is not None and not _is_server(endpoint_url):
        raise ValueError(
            "the endpoint must be like https://host or http://host:port, without credentials"
        )
    if region is not None and not re.fullmatch(r"[\w-]+", region):
        raise ValueError("region must be a name like eu-central-1 or auto")


def _is_server(url: str) -> bool:
    with suppress(ValueError):  # an invalid host or port
        parts = urlsplit(url)
        is_plain = not re.search(r"[@?#\s]", url) and parts.port != 0
        return parts.scheme in ("http", "https") and bool(parts.hostname) and is_plain
    return False


def check_options(max_concurrency: int, **choices: object) -> None:
    """Raise ``TypeError`` or ``ValueError`` for a value outside its range or its ``CHOICES``."""
    if isinstance(max_concurrency, bool) or not isinstance(max_concurrency, int):
        raise TypeError(f"max_concurrency must be an integer, not {max_concurrency!r}")
    if not 1 <= max_concurrency <= MOST_CONNECTIONS:
        raise ValueError(f"max_concurrency must be from 1 to {MOST_CONNECTIONS}")
    for name, value in choices.items():
        if value not in CHOICES[name]:
            raise ValueError(f"{name} must be {' or '.join(map(repr, CHOICES[name]))}")


def checked_parameters(parameters: Mapping[str, str | bytes]) -> dict[str, str | bytes]:
    """Return a copy for boto3; ``ValueError`` for an unknown name or an unusable value."""
    checked = dict(parameters)
    for name, value in parameters.items():
        if name not in PARAMETERS:
            raise ValueError(f"unknown {name!r} in parameters; there are {', '.join(PARAMETERS)}")
        if name == "SSECustomerKey" and isinstance(value, str | bytes):
            checked[name] = _customer_key(value)
            checked.setdefault("SSECustomerAlgorithm", "AES256")  # the only one that S3 has
        elif not (isinstance(value, str) and value and value.isprintable()):
            raise ValueError(f"{name} in parameters must be one line of text")
    return checked


def _customer_key(given: str | bytes) -> bytes:
    """The key's 32 raw bytes. boto3 encodes them itself."""
    raw = given.encode(errors="surrogateescape") if isinstance(given, str) else given
    if len(raw) == 32:
        return raw
    with suppress(ValueError):
        key = base64.b64decode(raw.strip(), validate=True)
        if len(key) == 32:
            return key
    raise ValueError("SSECustomerKey must be 32 bytes, or their base64 text")
