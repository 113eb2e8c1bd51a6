"""A store in a Hugging Face bucket: ``S3Mailbox`` with the settings of its S3 gateway.

They follow the Hub's documentation, under "S3 Compatibility" and "Hub Rate limits".
"""

import json
import os
import re
from dataclasses import replace
from functools import partial
from http.client import HTTPException
from typing import Any, override
from urllib.error import HTTPError
from urllib.request import urlopen

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.bucket import persist
from gradientmail.mailbox.description import StoreDescription
from gradientmail.mailbox.quota import Quota
from gradientmail.mailbox.s3.client import CONNECT_SECONDS, Keys, stored_keys
from gradientmail.mailbox.s3.errors import CREDENTIALS
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.mailbox.url_text import url_of

GATEWAY = "https://s3.hf.co"
HUB = "https://huggingface.co"
ENDPOINT_VARIABLE = "GRADIENTMAIL_HF_ENDPOINT"
"""The environment variable that names a server to use in place of both, such as a stand-in."""

KEY_PREFIX = "HFAK"
PART_BYTES = 2 * 2**30
"""The gateway asks for as few parts as possible, and recommends this size."""
FORBIDDEN = re.compile(r"\\|\.\./|\.\.$")
"""Matches what S3 allows in a key, but the gateway does not."""
API_CALLS = Quota(requests=1000, seconds=300)
DOWNLOADS = Quota(requests=5000, seconds=300)
"""The quotas of a free account. They apply until an answer states others."""

MAKE_KEYS = (
    f"at {HUB}/settings/tokens, create a token with Write access, and choose Generate S3 "
    f"credentials in its menu. Put the two values into AWS_ACCESS_KEY_ID ({KEY_PREFIX}...) and "
    "AWS_SECRET_ACCESS_KEY, or into the profile hf of ~/.aws/credentials"
)
WRONG_KEYS = (CREDENTIALS, "InvalidAccessKeyId", "SignatureDoesNotMatch", "Unauthorized", 401)


class HuggingFaceMailbox(S3Mailbox):
    """Objects in a bucket of Hugging Face, at ``hf://buckets/NAMESPACE/BUCKET/PREFIX``."""

    def __init__(
        self, namespace: str, bucket: str, prefix: str, *, public: bool = False, **options: Any
    ) -> None:
        """With ``public``, a new run may be readable by anyone. ``options`` go to ``S3Mailbox``."""
        if FORBIDDEN.search(prefix):
            raise ValueError("at Hugging Face, a name cannot hold a backslash or end with two dots")
        self._name = f"{namespace}/{bucket}"
        self._may_be_public = public
        super().__init__(
            bucket,
            prefix,
            endpoint_url=f"{_stand_in() or GATEWAY}/{namespace}",
            region="us-east-1",
            addressing="path",
            request_checksums="when_required",
            **options,
        )

    @override
    def __str__(self) -> str:
        options = {"public": self._may_be_public and "true"}
        return url_of(f"hf://buckets/{self._name}/", self.prefix, options)

    @override
    def _preset(self) -> dict[str, Any]:
        hints: dict[str | int, str] = {
            **dict.fromkeys(WRONG_KEYS, MAKE_KEYS),
            403: f"the keys must come from a token that may read and write {self._name}",
            "NoSuchBucket": f"check the name, or run: hf buckets create {self._name} --private",
        }
        return {"find_keys": _find_keys, "hints": hints, "part_bytes": PART_BYTES}

    @override
    def describe_store(self) -> StoreDescription:
        """Add the quotas of a free account, and the check that the bucket is private."""
        plain = super().describe_store()

        def find_quota(is_read: bool) -> Quota:
            return plain.find_quota(is_read) or (DOWNLOADS if is_read else API_CALLS)

        check = None if self._may_be_public else partial(_check_private, self._name, self.prefix)
        return replace(plain, find_quota=find_quota, check_new_run=check)


def check_gateway(endpoint: str, bucket: str, prefix: str) -> None:
    """If an S3 client's ``endpoint`` is the gateway, raise ``MailboxRefused`` for a public bucket.

    The namespace ends the endpoint, or else it stands in the bucket's place.
    """
    if f"{endpoint}/".startswith(f"{GATEWAY}/"):
        path = f"{endpoint.removeprefix(GATEWAY).strip('/')}/{bucket}/{prefix}/".lstrip("/")
        namespace, bucket, prefix = path.split("/", 2)
        _check_private(f"{namespace}/{bucket}", prefix.strip("/"))


def _check_private(name: str, prefix: str) -> None:
    # The user may have written the gateway's s3:// address, which has no such option.
    address = url_of(f"hf://buckets/{name}/", prefix, {"public": "true"})
    override = (
        f"If anyone may read the model, add ?public=true to the hf:// address, as in {address}"
    )
    try:
        is_public = persist(partial(_is_public, name))
    except MailboxUnavailable as error:
        raise MailboxRefused(
            f"cannot tell whether the bucket {name} is private, so no run is created in "
            f"it: {error}. Try again later. {override}"
        ) from None
    if is_public:
        raise MailboxRefused(
            f"the bucket {name} is public, so anyone could download the run's model. "
            f"Make it private at {HUB}/buckets/{name}, or with: hf buckets settings "
            f"{name} --private. {override}"
        )


def _is_public(name: str) -> bool:
    """Ask the Hub without credentials. To a stranger, it denies that a private one exists."""
    url = f"{_stand_in() or HUB}/api/buckets/{name}"
    try:
        with urlopen(url, timeout=CONNECT_SECONDS) as answer:  # noqa: S310 - it is http(s)
            return not json.load(answer)["private"]
    except HTTPError as error:
        error.close()
        if error.code in (401, 404):
            return False
        raise MailboxUnavailable(f"{url} answers {error.code}") from None
    except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
        raise MailboxUnavailable(f"{url} gives no valid answer ({error})") from None


def _stand_in() -> str:
    return os.environ.get(ENDPOINT_VARIABLE, "").removesuffix("/")


def _find_keys() -> Keys:
    """Return the first keys that Hugging Face has issued. Those of other services are not sent."""
    for keys in stored_keys(profile="hf"):
        if keys.access_key.startswith(KEY_PREFIX):
            return keys
    raise LookupError("found no S3 key of Hugging Face")
