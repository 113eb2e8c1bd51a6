"""What opens which store, and what is refused."""

import asyncio
from contextlib import nullcontext
from pathlib import Path

import pytest
from tests.mailbox.filesystem.folders import names

import gradientmail as gm
from gradientmail.mailbox.cloud.bucket import Address
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.mailbox.urls import (
    cloud_address,
    open_to_read,
    path_of,
    s3_arguments,
    ssh_address,
)

ARN = "arn:aws:s3:us-east-1:123456789012:accesspoint/ap"
KMS = "arn:aws:kms:eu-west-1:1:key/2"


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_file_url_opens_its_path():
    for url, path in {
        "FILE:///data/run": "/data/run",
        "file://localhost/data/run": "/data/run",
        "file:///data/my%20run/100%25": "/data/my run/100%",
        "file:///data/%C3%A9+é@x": "/data/é+é@x",
        "file:///" + "é".encode().decode("ascii", "surrogateescape"): "/é",
    }.items():
        assert path_of(url) == path


def test_an_s3_url_gives_the_arguments_of_its_mailbox():
    for url, arguments in {
        "S3://b/x/": {},
        "s3://b/x?": {},
        "s3://My.Bucket_1/a%20b/c": {"bucket": "My.Bucket_1", "prefix": "a b/c"},
        "s3://b/me@10:30&max_tokens=5": {"prefix": "me@10:30&max_tokens=5"},
        f"s3://{ARN}/x": {"bucket": ARN},
        "s3://b/x?endpoint=http%3A%2F%2Fh%3A9000": {"endpoint_url": "http://h:9000"},
        "s3://b/x?region=auto&checksums=when_required&addressing=path&endpoint=https://h/me": {
            "region": "auto",
            "request_checksums": "when_required",
            "addressing": "path",
            "endpoint_url": "https://h/me",
        },
        f"s3://b/x?ACL=private&SSEKMSKeyId={KMS}": {
            "parameters": {"ACL": "private", "SSEKMSKeyId": KMS}
        },
    }.items():
        assert s3_arguments(url) == {"bucket": "b", "prefix": "x", "parameters": {}} | arguments
        assert isinstance(gm.open_mailbox(url), gm.S3Mailbox)


def test_urls_of_google_and_azure_open_their_stores():
    for url, address in {
        "GS://my.bucket_1/a%20b/c/": Address("gs", "my.bucket_1", "a b/c"),
        "gs://b/x?endpoint=http://h:1": Address("gs", "b", "x", endpoint="http://h:1"),
        "az://c/x": Address("az", "c", "x"),
        "az://c/x?endpoint=https://h/me&account=me": Address("az", "c", "x", "me", "https://h/me"),
        "abfss://c@me.dfs.core.windows.net/x/y": Address("az", "c", "x/y", "me"),
        "abfss://c/x?account=me": Address("az", "c", "x", "me"),
    }.items():
        assert cloud_address(url) == address
        assert isinstance(gm.open_mailbox(url), gm.CloudMailbox)


def test_an_ssh_url_names_a_folder_on_a_host():
    for url, address in {
        "SSH://Gpu_1/data/my%20run/": SshAddress("Gpu_1", "/data/my run"),
        "ssh://me@example.com:2222/~/runs/a": SshAddress("example.com", "runs/a", "me", 2222),
        "ssh://me@example.com@[::1]/a@b:c": SshAddress("::1", "/a@b:c", "me@example.com"),
    }.items():
        assert ssh_address(url) == ssh_address(str(address)) == address


def test_a_host_of_ssh_is_private_by_the_rule_for_buckets():
    for host, private in {"10.0.0.5": True, "nas": True, "me@example.com:22": False}.items():
        assert (
            gm.open_mailbox(f"ssh://{host}/run", create=False).describe_store().is_private()
            is private
        )


def test_a_plain_path_is_taken_literally(tmp_path):
    for path in ("run", "./run", "100% sure: x?", "10:30/run", "example.com/run", "mine:bucket/a"):
        for given in path, Path(path), f"{tmp_path}/{path}":
            assert gm.open_mailbox(given).path == str(tmp_path / path)


def test_memory_urls_with_the_same_name_share_a_store():
    first, same, other = (gm.open_mailbox(f"memory://{name}") for name in ("t-1", "t-1", "t-2"))
    assert isinstance(first, gm.MemoryMailbox)
    assert first is same is not other


MALFORMED = {
    "paths": [
        "",
        " run",
        "run\n",
        "~nobodyhere/run",
        "C:\\runs",
        "c:/runs",
        "runs\\x",
        "://x",
        "b?a=http://h",
    ],
    "schemes": ["s3:/b/x", "s3:b/x", "file:/data", "memory:x", "gcs://b/x", "server:/export/runs"],
    "links": ["https://console.aws.amazon.com/s3/buckets/b", "https://hf.co/buckets/me/b"],
    "Hugging Face": [
        *(
            "hf://me/b/a",
            "hf://datasets/me/b/a",
            "hf://buckets/me/b",
            "hf://buckets/me/b/a..",
            "hf:/b",
        ),
        *("hf://buckets/me/b/a%5Cb", "hf://buckets/me/b/a?public=no", "hf://buckets/me/b/a//c"),
        "hf://buckets/me/b/a?public=true/lr-3",
    ],
    "ARNs": ["arn:aws:s3:::b", f"{ARN}/runs", "s3://arn:aws:s3:::b/x"],
    "file": ["file://runs/x", "file://~/x", "file://", "file:///", "file:///a?b", "file:///a#b"],
    "codes": [f"file:///a{code}" for code in ("%", "%zz", "%2f", "%00", "%ff")],
    "memory": ["memory://", "memory://a/b", "memory://a?x=1"],
    "bucket": ["s3://", "s3:///x", "s3://h:9000/b/x", "s3://b b/x", "s3://s3://b/x"],
    "prefix": [f"s3://b{end}" for end in ("", "/", "?region=x", "//x", "/x//y", "/../x", "/x#y")],
    "options": [
        f"s3://b/x?{query}"
        for query in (
            *("endpoint_url=http://h", "region=a&region=b", "ACL=a&ACL=b", "region", "region="),
            *("region=a&", "region=a b", "checksums=off", "addressing=host", "endpoint=h:9000"),
            *("endpoint=http://", "endpoint=http://h:port", "endpoint=http://[::1"),
        )
    ],
    "clouds": [
        *("gs://b", "gs://b/", "gs:/b/x", "gs://b/../x", "gs://b/x?account=me", "az://c/x#y"),
        *("az://c/x?endpoint=h:1", "az://c/x?account=", "abfss://c@me.example.com/x"),
        "abfss://c@me.dfs.core.windows.net/x?account=other",
    ],
    "ssh": [
        f"ssh:{rest}"
        for rest in (
            *("//h", "//h/", "//h/~", "//h/~/", "//h/~me/x", "//h:~/x", "//h:/x", "//h:0/x", "h/x"),
            *("//h:65536/x", "//h//x", "//h/a/../x", "//h/x?port=1", "//-v/x", "//-v@h/x"),
            *("//a;b/x", "//$a@h/x", "/h/x", "//me:hunter2@h/x", "//h/x?password=hunter2"),
        )
    ],
    "secrets": [
        *(f"{start}://key:hunter2@h/x" for start in ("gs", "az", "abfss")),
        *("az://c/x?sv=1&sig=hunter2", "abfss://c/x?endpoint=http://key:hunter2@h"),
        *(f"{start}://key:hunter2@h/x" for start in ("s3", "ftp", "file", "memory", "https")),
        *("s3://key:hunter2/hunter2@b/x", "s3://b/x?endpoint=http://key:hunter2@h"),
        *(f"s3://b/x{sign}SSECustomerKey=hunter2" for sign in "?&"),
        *(f"s3://b/x{sign}aws_secret_access_key=hunter2" for sign in "?&"),
        *("s3://b/x?region=a;token=hunter2", "s3://b/x?hunter2"),
    ],
}


@pytest.mark.parametrize("kind", MALFORMED)
def test_a_malformed_url_opens_nothing_and_shows_no_secret(kind, tmp_path):
    for url in MALFORMED[kind]:
        print(url)
        with pytest.raises(ValueError) as refused:
            gm.open_mailbox(url)
        assert "hunter2" not in str(refused.value)
    assert names(tmp_path) == []


@pytest.mark.parametrize("url", [b"run", None, gm.MemoryMailbox()])
def test_an_address_that_is_not_text_is_refused(url):
    with pytest.raises(TypeError):
        gm.open_mailbox(url)


def test_an_address_is_a_folder_only_if_that_exists():
    for address in (
        *map(Path, ("s3://bucket/run", "gs://bucket/run", "az://container/run", "ssh://h/run")),
        *map(Path, ("https://host/bucket/run", "b.s3.amazonaws.com/run")),
        *("localhost:9000/b/x", "me@host:/data/run", "127.0.0.5:/export", "r2:b/x", "$SCRATCH/run"),
    ):
        with pytest.raises(ValueError, match="s3://"):
            gm.open_mailbox(address)
        Path(address).mkdir(parents=True)
        assert isinstance(gm.open_mailbox(address), gm.FilesystemMailbox)


@pytest.mark.parametrize("failures", [3, 4])
def test_a_reader_retries_three_times(failures, monkeypatch):
    left = [gm.MailboxUnavailable("503")] * failures

    async def get(*_):
        if left:
            raise left.pop()
        return b"x"

    monkeypatch.setattr(gm.MemoryMailbox, "get", get)
    monkeypatch.setattr("gradientmail.mailbox.retrying.FIRST_DELAY_SECONDS", 0.001)
    with pytest.raises(gm.MailboxUnavailable) if failures > 3 else nullcontext():
        assert asyncio.run(open_to_read("memory://busy", at_once=1).get("a")) == b"x"
    assert not left
