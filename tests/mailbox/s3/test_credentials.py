"""Credentials that are missing, expire or are replaced during a run."""

import asyncio
import sys
import traceback

import pytest
from tests.mailbox.s3.boxes import always, get, mailbox, put
from tests.mailbox.s3.fault_proxy import Fault

from gradientmail import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.s3 import bucket


@pytest.fixture
def write_key(tmp_path, monkeypatch):
    """Credentials come from a file, which holds the key ``old`` at first."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file := tmp_path / "credentials"))

    def write(key):
        file.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=any\n")

    write("old")
    return write


@pytest.fixture
def configure(tmp_path, monkeypatch):
    """Credentials come from whatever the configuration names."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    return (tmp_path / "config").write_text


@pytest.mark.parametrize(
    ("status", "code", "meanwhile"),
    [
        (400, "ExpiredToken", MailboxUnavailable),
        (403, "InvalidAccessKeyId", MailboxUnavailable),
        (401, "Unauthorized", MailboxUnavailable),
        (403, "AccessDenied", MailboxRefused),
    ],
)
@pytest.mark.one_case
def test_a_replaced_key_is_found(write_key, proxy, prefix, monkeypatch, status, code, meanwhile):
    monkeypatch.setattr(bucket, "RENEW_SECONDS", 0.0)
    box = mailbox(proxy.endpoint, prefix)
    assert get(box, "a") is None
    proxy.decide = always(Fault("answer", status, code), "Credential=old/")
    with pytest.raises(meanwhile, match=code):
        get(box, "a")
    with pytest.raises(MailboxRefused, match=code):  # this one has never been served
        get(mailbox(proxy.endpoint, prefix), "a")
    write_key("new")
    assert put(box, "a", bytes(100_000))


def test_all_requests_in_flight_get_the_new_key(write_key, proxy, prefix):
    box = mailbox(proxy.endpoint, prefix)
    assert get(box, "a") is None
    proxy.decide = always(Fault("answer", 403, "AccessDenied"), "Credential=old/")
    write_key("new")

    async def read():
        return await asyncio.gather(*map(box.get, "abcdefgh"))

    assert asyncio.run(read()) == [None] * 8


def test_a_lasting_denial_does_not_double_the_requests(box, proxy, monkeypatch):
    monkeypatch.setattr(bucket, "RENEW_SECONDS", 1e9)
    proxy.decide = always(Fault("answer", 403, "AccessDenied"))
    for _ in range(5):
        with pytest.raises(MailboxRefused):
            get(box, "a")
    assert len(proxy.requests) == 6


def test_a_program_that_gives_credentials_is_asked_again(configure, proxy, prefix, tmp_path):
    (tmp_path / "give.py").write_text(
        "import json, pathlib\n"
        "given = pathlib.Path(__file__ + '.given')\n"
        "key = 'new' if given.exists() else 'old'\n"
        "given.touch()\n"
        "print(json.dumps({'Version': 1, 'AccessKeyId': key, 'SecretAccessKey': 'any'}))\n"
    )
    configure(f"[default]\ncredential_process = {sys.executable} -S {tmp_path}/give.py\n")
    proxy.decide = always(Fault("answer", 400, "ExpiredToken"), "Credential=old/")
    assert put(mailbox(proxy.endpoint, prefix), "a", b"1")


@pytest.mark.parametrize("text", ["", "no section", "[default]\ncredential_process = false\n"])
def test_without_credentials_nothing_is_sent(configure, proxy, prefix, text):
    configure(text)
    with pytest.raises(MailboxRefused, match="no valid credentials"):
        get(mailbox(proxy.endpoint, prefix), "a")
    assert proxy.requests == []


@pytest.mark.parametrize(("status", "error"), [(404, MailboxRefused), (503, MailboxUnavailable)])
def test_an_error_of_sts_is_not_the_stores(configure, proxy, prefix, monkeypatch, status, error):
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", proxy.endpoint)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    configure(
        "[default]\nrole_arn = arn:aws:iam::123456789012:role/train\nsource_profile = source\n"
        "[profile source]\naws_access_key_id = old\naws_secret_access_key = any\n"
    )
    body = "<ErrorResponse><Error><Code>FromSts</Code></Error></ErrorResponse>"
    proxy.decide = always(Fault("answer", status, body=body), "/sts/")
    with pytest.raises(error, match=r"no valid credentials.*FromSts"):
        get(mailbox(proxy.endpoint, prefix), "a")


def test_a_token_with_a_line_break_is_not_shown(proxy, prefix, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "hunter2\n")
    with pytest.raises(MailboxRefused, match="line break") as caught:
        get(mailbox(proxy.endpoint, prefix), "a")
    assert "hunter2" not in f"{caught.value} {caught.value.__cause__}"


def test_no_error_shows_a_credential_that_the_store_echoes(proxy, prefix, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", token := "hunter2/hunter2")
    body = f"<Error><Code>InvalidToken</Code><Message>{token} is old</Message></Error>"
    proxy.decide = always(Fault("answer", 400, body=body))
    with pytest.raises(MailboxRefused, match="is old") as raised:
        get(mailbox(proxy.endpoint, prefix), "a")
    assert token not in "".join(traceback.format_exception(raised.value))
