"""The servers, and an environment in which obstore can reach nothing else."""

import os
from itertools import count

import pytest
from tests.mailbox.cloud import azurite, fake_google
from tests.mailbox.s3.boxes import payload, put
from tests.mailbox.s3.fault_proxy import FaultProxy

import gradientmail as gm
from gradientmail.mailbox import parts, transfers
from gradientmail.mailbox.cloud import store

NOBODY = "127.0.0.1:9"
_prefixes = count()


@pytest.fixture(autouse=True)
def _credentials(monkeypatch, tmp_path_factory):
    """Keys for both servers, and none of the machine's own. Every default host is replaced."""
    for name in list(os.environ):
        if name.upper().startswith(("GOOGLE_", "GCE_", "AZURE_", "IDENTITY_", "SERVICE_ACCOUNT")):
            monkeypatch.delenv(name)
    for name, value in {
        "HOME": str(tmp_path_factory.mktemp("home")),
        "NO_PROXY": "127.0.0.1",
        "GOOGLE_BEARER_TOKEN": fake_google.TOKEN,
        "AZURE_STORAGE_ACCOUNT_KEY": azurite.KEY,
        "GCE_METADATA_HOST": NOBODY,
        "GCE_METADATA_IP": NOBODY,
        "AZURE_MSI_ENDPOINT": f"http://{NOBODY}",
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("gradientmail.mailbox.bucket.APART_SECONDS", 0.0)
    monkeypatch.setattr("gradientmail.mailbox.bucket.PAUSES_SECONDS", (0.001,) * 6)


@pytest.fixture
def google():
    with fake_google.Google() as server:
        yield server


@pytest.fixture(scope="session")
def azure(tmp_path_factory):
    """The address of an Azurite."""
    with azurite.running(tmp_path_factory.mktemp("azurite")) as address:
        yield address


@pytest.fixture(params=["google", "azure"])
def cloud(request):
    return request.param


@pytest.fixture
def server(cloud, request):
    """The address of each cloud's server."""
    running = request.getfixturevalue(cloud)
    return running.endpoint if cloud == "google" else running


@pytest.fixture
def url_at(cloud):
    """Gives the URL of one new prefix, by way of a server or a proxy."""
    prefix = f"deep/run-{next(_prefixes)}"
    account = azurite.ACCOUNT
    if cloud == "google":
        return lambda address: f"gs://tests/{prefix}?endpoint={address}"
    return lambda address: f"az://tests/{prefix}?account={account}&endpoint={address}/{account}"


@pytest.fixture
def url(url_at, server):
    return url_at(server)


@pytest.fixture
def proxy(server):
    with FaultProxy(server) as running:
        yield running


@pytest.fixture
def box(url_at, proxy):
    """A mailbox behind ``proxy`` that has written the object ``known``."""
    opened = gm.open_mailbox(url_at(proxy.endpoint))
    assert put(opened, "known", b"x")
    proxy.requests.clear()
    return opened


@pytest.fixture
def large(monkeypatch):
    """The key and the bytes of a payload that travels in four parts."""
    for module in (store, transfers):
        monkeypatch.setattr(module, "WHOLE_BYTES", 2**20)
    for module in (store, parts):
        monkeypatch.setattr(module, "PART_BYTES", 2**20)
    return payload(3 * 2**20 + 17)
