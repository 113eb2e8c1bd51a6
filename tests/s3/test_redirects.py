"""Redirects: those of AWS between regions are followed, and a web server's are reported."""

import asyncio

import pytest
from tests.s3.fault_proxy import Fault, FaultProxy

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.s3.store import S3Mailbox

MISSING = Fault("answer", 404, "NoSuchKey")
LOCATION = "Location: https://me:secret@127.0.0.1:9/sign-in?token=secret#secret"


@pytest.fixture
def proxy():
    with FaultProxy("http://127.0.0.1:9", connects=False) as running:
        yield running


@pytest.fixture
def box(proxy):
    return S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_a_plain_redirect_is_refused_at_first_and_retried_in_a_run(proxy, box, status):
    redirect = Fault("answer", status, body="<html>Moved</html>", headers=(LOCATION,))
    for error in (MailboxRefused, MailboxUnavailable):
        proxy.requests.clear()
        proxy.decide = lambda _: redirect
        with pytest.raises(error, match=r"https://127\.0\.0\.1:9/sign-in.*endpoint") as caught:
            asyncio.run(box.get("a"))
        assert "secret" not in str(caught.value)
        assert len(proxy.requests) <= 2
        proxy.decide = lambda _: MISSING
        assert asyncio.run(box.get("a")) is None


@pytest.mark.parametrize("named_in", [("GET", "HEAD"), ("HEAD",)])
@pytest.mark.parametrize(
    ("status", "code"), [(301, "PermanentRedirect"), (307, "TemporaryRedirect")]
)
def test_a_redirect_to_another_region_is_followed(proxy, box, status, code, named_in):
    def decide(request):
        region = ("x-amz-bucket-region: eu-west-1",) * (request.method in named_in)
        if "/eu-west-1/" in request.header("authorization"):
            return Fault("answer", 404, "NoSuchKey", headers=region)
        return Fault("answer", status, code, headers=(LOCATION, *region))

    proxy.decide = decide
    assert asyncio.run(box.get("a")) is None


def test_the_temporary_redirect_of_a_new_bucket_is_retried(proxy, box):
    proxy.decide = lambda _: Fault("answer", 307, "TemporaryRedirect", headers=(LOCATION,))
    with pytest.raises(MailboxUnavailable, match="TemporaryRedirect"):
        asyncio.run(box.get("a"))
