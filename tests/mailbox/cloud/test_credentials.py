"""Where credentials come from, and that they are renewed. Every issuer is a fake."""

import base64
import json
import os
import traceback
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from tests.mailbox.s3.boxes import always, delete, get, keys, put
from tests.mailbox.s3.fault_proxy import Fault, FaultProxy

import gradientmail as gm

NO_BLOB = Fault("answer", 404, "BlobNotFound")
NO_KEY = Fault("answer", 404, "NoSuchKey")


@pytest.fixture
def front(monkeypatch):
    """A server that gives the answers that a test decides on. The environment has no keys."""
    monkeypatch.delenv("GOOGLE_BEARER_TOKEN")
    monkeypatch.delenv("AZURE_STORAGE_ACCOUNT_KEY")
    with FaultProxy("", connects=False) as server:
        for name in ("GCE_METADATA_HOST", "GCE_METADATA_IP"):
            monkeypatch.setenv(name, server.endpoint.removeprefix("http://"))
        monkeypatch.setenv("AZURE_MSI_ENDPOINT", f"{server.endpoint}/identity/token")
        yield server


def mailbox(front, scheme):
    account = "&account=me" * (scheme == "az")
    return gm.open_mailbox(f"{scheme}://tests/run?endpoint={front.endpoint}{account}")


def token_of(front, box, missing):
    """The token that a request of ``box`` carries. The machine's identity gets a new one."""
    seen = []

    def decide(request):
        if "/token" in request.path:
            seconds = "1" if "identity" in request.path else 1
            issued = {"access_token": f"machine-{len(front.requests)}", "expires_in": seconds}
            return Fault("answer", 200, body=json.dumps(issued | {"expires_on": "1"}))
        seen.append(request.header("authorization").removeprefix("Bearer "))
        return missing

    front.decide = decide
    assert get(box, "a") is None
    return seen[0]


@pytest.mark.parametrize(("scheme", "missing"), [("gs", NO_KEY), ("az", NO_BLOB)], ids=["gs", "az"])
def test_the_machines_identity_is_used_and_renewed(front, scheme, missing):
    box, tokens = mailbox(front, scheme), set()
    while len(tokens) < 2:
        tokens.add(token_of(front, box, missing))
    assert all(token.startswith("machine-") for token in tokens)


def write_service_account(path, email):
    key = rsa.generate_private_key(65537, 2048).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    account = {"private_key": key.decode(), "private_key_id": "1", "client_email": email}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"type": "service_account", **account}))


@pytest.mark.parametrize("is_named", [True, False])
def test_googles_key_file_is_found_and_read_again(front, is_named, tmp_path, monkeypatch):
    path = Path.home() / ".config/gcloud/application_default_credentials.json"
    if is_named:
        monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(path := tmp_path / "key.json"))
    box = mailbox(front, "gs")
    for email in ("old@example.com", "new@example.com"):
        write_service_account(path, email)
        claims = token_of(front, box, NO_KEY).split(".")[1]
        assert json.loads(base64.urlsafe_b64decode(claims + "=="))["iss"] == email
        front.decide = always(Fault("answer", 401))
        with pytest.raises(gm.MailboxUnavailable):
            get(box, "a")


def test_a_login_with_az_is_used(front, tmp_path, monkeypatch):
    issued = {"accessToken": "of-az", "tokenType": "Bearer"}
    issued["expiresOn"] = "2099-01-01 00:00:00.000000"
    (tmp_path / "az").write_text(f"#!/bin/sh\necho '{json.dumps(issued)}'\n")
    (tmp_path / "az").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    assert token_of(front, mailbox(front, "az"), NO_BLOB).startswith("machine-")
    (Path.home() / ".azure").mkdir()
    (Path.home() / ".azure/msal_token_cache.json").write_text("{}")
    assert token_of(front, mailbox(front, "az"), NO_BLOB) == "of-az"
    monkeypatch.setenv("AZURE_STORAGE_TOKEN", "of-the-environment")
    assert token_of(front, mailbox(front, "az"), NO_BLOB) == "of-the-environment"


@pytest.mark.parametrize("scheme", ["gs", "az"])
@pytest.mark.parametrize("fault", [Fault("drop before"), NO_KEY], ids=["no issuer", "no identity"])
def test_without_credentials_a_new_mailbox_is_refused(front, scheme, fault):
    front.decide = always(fault)
    with pytest.raises(gm.MailboxRefused, match=r"GOOGLE_APPLICATION_CREDENTIALS.*az login"):
        get(mailbox(front, scheme), "a")
    assert all("/token" in one for one in front.requests)


def test_without_an_account_azure_is_refused(front, monkeypatch):
    box = gm.open_mailbox(f"az://tests/run?endpoint={front.endpoint}")
    with pytest.raises(gm.MailboxRefused, match="account=name"):
        keys(box)
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "me")
    assert token_of(front, box, NO_BLOB).startswith("machine-")


def test_no_error_shows_a_signature(front, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_SAS_KEY", "sv=1&sig=hunter2")
    box = mailbox(front, "az")
    for fault in Fault("answer", 403), Fault("drop before"):
        front.decide = always(fault)
        for call, *arguments in (put, "a", b"x"), (get, "a"), (keys,), (delete, "a"):
            with pytest.raises(gm.GradientMailError) as raised:
                call(box, *arguments)
            assert "hunter2" in front.requests[-1]
            assert "hunter2" not in "".join(traceback.format_exception(raised.value))
