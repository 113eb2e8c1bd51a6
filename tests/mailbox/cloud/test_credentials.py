"""Where credentials come from, and that they are renewed. Every issuer is a fake."""

import base64
import json
import os
import traceback
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from tests.mailbox.cloud.azurite import ACCOUNT, KEY
from tests.mailbox.s3.boxes import always, delete, get, keys, put
from tests.mailbox.s3.fault_proxy import Fault, FaultProxy

import gradientmail as gm
from gradientmail.mailbox.cloud.azure import azure_options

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
    box = mailbox(front, scheme)
    tokens = set()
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
    assert all("/token" in request for request in front.requests)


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


SECRET = "hunter2hunter2"
KEY_FILE = json.dumps(
    {"private_key": f"-----BEGIN PRIVATE KEY-----\n{SECRET}\n-----END PRIVATE KEY-----"}, indent=2
)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("GOOGLE_APPLICATION_CREDENTIALS", KEY_FILE),
        ("GOOGLE_APPLICATION_CREDENTIALS", f"eyJ/{SECRET}=="),
        ("GOOGLE_APPLICATION_CREDENTIALS", "quoted.json"),
        ("GOOGLE_SERVICE_ACCOUNT", KEY_FILE),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", json.dumps(KEY_FILE)),
        ("AZURE_STORAGE_ACCOUNT_KEY", f"AccountKey={SECRET};"),
        ("AZURE_STORAGE_SAS_KEY", SECRET),
        ("AZURE_STORAGE_TOKEN", SECRET),
        ("AZURE_STORAGE_CONNECTION_STRING", f"AccountName=me;SharedAccessSignature=sig={SECRET}"),
    ],
    ids=lambda text: text[:32].split()[0],
)
def test_no_error_shows_a_misplaced_or_echoed_credential(front, name, value, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    Path("quoted.json").write_text(json.dumps(KEY_FILE))
    monkeypatch.setenv(name, value)
    front.decide = always(Fault("answer", 403, body=f"{SECRET} is not valid"))
    with pytest.raises(gm.MailboxRefused) as raised:
        get(mailbox(front, "az" if "AZURE" in name else "gs"), "a")
    assert SECRET not in "".join(traceback.format_exception(raised.value))
    assert raised.value.__context__ is None


def test_an_error_names_a_missing_key_file(front, monkeypatch):
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", "/nowhere/my-account.json")
    with pytest.raises(gm.MailboxRefused, match="/nowhere/my-account"):
        get(mailbox(front, "gs"), "a")


def test_a_connection_string_is_no_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="credentials") as raised:
        gm.open_mailbox(f"DefaultEndpointsProtocol=https;AccountName=me;AccountKey={SECRET}")
    assert SECRET not in str(raised.value)


def test_a_connection_string_opens_azurite(azure, monkeypatch):
    monkeypatch.delenv("AZURE_STORAGE_ACCOUNT_KEY")
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", "http://127.0.0.1:9")
    monkeypatch.setenv(
        "AZURE_STORAGE_CONNECTION_STRING",
        f"AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={azure}/{ACCOUNT}/;",
    )
    assert put(box := gm.open_mailbox("az://tests/by-string"), "a", b"x")
    assert get(box, "a") == b"x"


def test_a_connection_string_serves_only_its_account(front, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", f"AccountName=me;AccountKey={KEY}")
    assert token_of(front, mailbox(front, "az"), NO_BLOB).startswith("SharedKey me:")
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", f"AccountName=you;AccountKey={KEY}")
    assert token_of(front, mailbox(front, "az"), NO_BLOB).startswith("machine-")


def test_both_connection_strings_of_the_portal_name_the_account_and_its_host(monkeypatch):
    host = "https://me.blob.example.invalid"
    for text, credential in {
        "AccountName=me;AccountKey=a==;EndpointSuffix=example.invalid": {"account_key": "a=="},
        f"BlobEndpoint={host};SharedAccessSignature=sv=1&sig=a": {"sas_key": "sv=1&sig=a"},
    }.items():
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", text)
        given = {name: value for name, value in azure_options(None).items() if value}
        assert given == {"account_name": "me", "endpoint": host, **credential}
