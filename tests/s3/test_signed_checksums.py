"""A store that calls the signature wrong if a write has a checksum, as Google's does."""

import asyncio

import pytest
from tests.s3.fault_proxy import Fault, FaultProxy

from gradientmail.errors import GradientMailError, MailboxRefused
from gradientmail.mailbox.s3.store import S3Mailbox


def first_put(*, reads_first, is_secret_right):
    """The error of a mailbox's first put."""

    def decide(request):
        if request.header("x-amz-checksum-sha256") or not is_secret_right:
            return Fault("answer", 403, "SignatureDoesNotMatch")
        return Fault("answer", 404, "NoSuchKey")

    with FaultProxy("http://127.0.0.1:9", connects=False) as proxy:
        proxy.decide = decide
        box = S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")
        if reads_first:
            asyncio.run(box.get("key"))
        with pytest.raises(GradientMailError) as raised:
            asyncio.run(box.put_if_absent("key", b"1"))
    return raised.value


@pytest.mark.parametrize("reads_first", [False, True])
def test_the_checksum_is_blamed_if_reads_are_accepted(reads_first):
    error = first_put(reads_first=reads_first, is_secret_right=True)
    assert isinstance(error, MailboxRefused)
    assert "checksums=when_required" in str(error)
    assert "secret key is not" not in str(error)


def test_a_wrong_secret_is_still_blamed():
    assert "secret key is not" in str(first_put(reads_first=False, is_secret_right=False))
