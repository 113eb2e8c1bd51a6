"""The servers, one of each a test process, and a mailbox behind a proxy that injects faults."""

from itertools import count

import pytest
from tests.mailbox.s3 import servers
from tests.mailbox.s3.boxes import BUCKET, mailbox, put, wait_for
from tests.mailbox.s3.fault_proxy import FaultProxy

from gradientmail.mailbox import parts, transfers
from gradientmail.mailbox.bucket import PAUSES_SECONDS
from gradientmail.mailbox.s3 import bucket, store

_prefixes = count()


@pytest.fixture(scope="session")
def seaweedfs(tmp_path_factory):
    """The endpoint of a SeaweedFS with the bucket ``tests``."""
    with servers.seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as endpoint:
        servers.make_bucket(endpoint, BUCKET)
        yield endpoint


@pytest.fixture(scope="session")
def moto():
    """The endpoint of a moto server with the bucket ``tests``."""
    with servers.moto() as endpoint:
        servers.make_bucket(endpoint, BUCKET)
        yield endpoint


@pytest.fixture(params=["seaweedfs", "moto"])
def endpoint(request):
    """The endpoint of each server."""
    return request.getfixturevalue(request.param)


@pytest.fixture
def prefix():
    """One that nothing is under."""
    return f"run-{next(_prefixes)}"


@pytest.fixture
def proxy(moto):
    with FaultProxy(moto) as running:
        yield running


@pytest.fixture
def box(proxy, prefix):
    """A mailbox behind ``proxy`` that has written the object ``known``."""
    opened = mailbox(proxy.endpoint, prefix)
    assert put(opened, "known", b"x")
    wait_for(proxy, "GET", "list-type=2")  # it tidies in the background, and that comes last
    proxy.requests.clear()
    proxy.answered.clear()
    return opened


@pytest.fixture
def part_bytes(monkeypatch):
    """Payloads over 1 MiB travel in parts of that size."""
    for module in (store, transfers):
        monkeypatch.setattr(module, "WHOLE_BYTES", 2**20)
    monkeypatch.setattr(parts, "PART_BYTES", 2**20)
    monkeypatch.setattr("moto.s3.models.S3_UPLOAD_PART_MIN_SIZE", 2**20)
    return 2**20


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr("gradientmail.mailbox.bucket.APART_SECONDS", 0.0)
    monkeypatch.setattr(bucket, "RACE_SECONDS", 0.0)
    monkeypatch.setattr(
        "gradientmail.mailbox.bucket.PAUSES_SECONDS", (0.001,) * len(PAUSES_SECONDS)
    )


@pytest.fixture(autouse=True)
def _credentials(monkeypatch):
    """What boto3 finds, and nothing of the machine's own."""
    for name in ("AWS_PROFILE", "AWS_SESSION_TOKEN", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", servers.KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", servers.SECRET)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", "/dev/null")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")
