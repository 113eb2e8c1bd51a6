"""Pasted addresses are refused with the URL to write, or get a warning. No server is contacted."""

import re
from pathlib import Path

import pytest

from gradientmail.mailbox.filesystem import FilesystemMailbox
from gradientmail.mailbox.urls import open_mailbox, parse_s3_url, path_of

CONSOLE = "https://123456789012-ab3d.eu-west-1.console.aws.amazon.com/s3/buckets/b"
GOOGLE = "'s3://b/x?endpoint=https://storage.googleapis.com"
R2 = "r2.cloudflarestorage.com"
PAGES = "https://us-east-1.console.aws.amazon.com/s3"
POINT = "arn:aws:s3:us-east-1:123456789012:accesspoint/ap"


@pytest.mark.parametrize(
    ("address", "advice"),
    [
        ("s3://b.s3.amazonaws.com/x", "'s3://b/x?region=REGION'"),
        ("s3://s3.eu-west-1.amazonaws.com/b/x", "'s3://b/x?region=eu-west-1'"),
        ("s3://https://b.s3.eu-west-1.amazonaws.com/x", "'s3://b/x?region=eu-west-1'"),
        ("s3\uff1a//b/x", "write s3://bucket/prefix"),
        (POINT.replace("/", ":"), f"'s3://{POINT}/runs/example'"),
        (f"s3://{POINT.replace('/', ':')}/x", f"'s3://{POINT}/x'"),
        ("s3://arn:aws:s3:::b/x", "'s3://b/x'"),
        ("s3://a.r2.cloudflarestorage.com/b/x", "'s3://b/x?endpoint=https://a.r2."),
        (f"https://b.0a1.{R2}/x/y", f"'s3://b/x/y?endpoint=https://0a1.{R2}&"),
        (f"https://b.0a1.eu.{R2}/x", f"'s3://b/x?endpoint=https://0a1.eu.{R2}&"),
        (f"https://0a1.eu.{R2}/b/x", f"'s3://b/x?endpoint=https://0a1.eu.{R2}&"),
        ("dash.cloudflare.com/0a1/r2/eu/buckets/b?prefix=x%2F", f"/x?endpoint=https://0a1.eu.{R2}"),
        ("dash.cloudflare.com/0a1/r2/default/buckets/b", f"?endpoint=https://0a1.{R2}"),
        (f"0a1.{R2}", "looks like the address of a store"),
        (f"0a1.eu.{R2}/", "looks like the address of a store"),
        (f"{POINT}/object/x/*", f"'s3://{POINT}/x'"),
        (f"{POINT}/objects/x", f"'s3://{POINT}/objects/x'"),
        ("console.cloud.google.com/storage/browser/_details/b/x/manifest.json;tab=live", GOOGLE),
        ("s3://s3.us-west-004.backblazeb2.com/b/x", "?endpoint="),
        ("s3://127.0.0.1/b/x", "?endpoint="),
        ("b.s3.cn-north-1.amazonaws.com.cn/x", "'s3://b/x?region=cn-north-1'"),
        (f"{CONSOLE}?region=us-east-2&prefix=x/", "'s3://b/x?region=us-east-2'"),
        (f"{CONSOLE}/x/?region=us-east-2#", "'s3://b/x?region=us-east-2'"),
        ("https://console.cloud.google.com/storage/browser/b/x;tab=objects?project=p", GOOGLE),
        ("https://drive.google.com/drive/folders/1a?usp=sharing", "file-sharing"),
        ("drive.google.com/drive/folders/1a", "file-sharing"),
        ("www.dropbox.com/scl/fo/a/b?rlkey=secret", "file-sharing"),
        ("https://1drv.ms/f/s!a", "file-sharing"),
        ("https://firm-my.sharepoint.com/:f:/g/a", "file-sharing"),
        (f"{PAGES}/ap/123456789012/ap?region=us-east-1&prefix=x/", f"'s3://{POINT}/x'"),
        ("console.amazonaws.cn/s3/ap/1/ap?region=cn-north-1", "'s3://arn:aws-cn:s3:cn-north-1:1:"),
        ("console.aws.amazon.com/s3/olap/123456789012/ap", "looks like the address of a store"),
        ("https://ap-123456789012.s3-accesspoint.us-east-1.amazonaws.com/x", f"'s3://{POINT}/x'"),
        ("https://ap-123456789012.s3-accesspoint.us-east-1.amazonaws.com/x+y", "/x%20y'"),
        ("https://x.mrap.accesspoint.s3-global.amazonaws.com/r", "Multi-Region Access Point"),
        ("pub-0a1.r2.dev/run", "read-only"),
        (f"s3://pub-{'0a' * 16}.r2.dev/run", "?endpoint="),
        ("gdrive:runs/x", "new folder on this machine"),
        ("a.blob.core.windows.net/b/x", "Azure"),
    ],
)
def test_the_refusal_says_what_to_write(address, advice):
    with pytest.raises(ValueError, match=re.escape(advice)) as caught:
        path_of(address) or parse_s3_url(address)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("bucket", ["data.example.com", "dropbox.com", "s3.b"])
def test_a_bucket_may_be_named_like_a_host(bucket):
    assert path_of(f"s3://{bucket}/x") is None
    assert parse_s3_url(f"s3://{bucket}/x").bucket == bucket


@pytest.mark.parametrize(
    ("address", "advice"),
    [
        ("s3.hf.co/me/b/x", "'s3://b/x?endpoint=https://s3.hf.co/me&"),
        ("storage.eu-north1.nebius.cloud/b/x", "?endpoint="),
        ("s3api-eu-ro-1.runpod.io/b/x", "?endpoint="),
    ],
)
def test_a_host_without_a_scheme_is_no_new_folder(address, advice, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match=re.escape(advice)):
        path_of(address)
    (tmp_path / address).mkdir(parents=True)
    assert path_of(address) == address


@pytest.mark.parametrize(
    ("path", "warns"),
    [
        ("myremote:bucket/runs", True),
        ("s3.example.org/bucket/runs", True),
        ("./other:bucket/runs", False),
        ("runs/model:large", False),
        ("lr0.001:32/run", False),
        ("storage.old/run", False),
    ],
)
def test_a_folder_named_like_a_remote_gets_a_warning(path, warns, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    assert open_mailbox(path).path == str(tmp_path / path)
    assert ("on this machine alone" in caplog.text) == warns


@pytest.mark.parametrize("option", ["SSECustomerKey", "aws_secret_access_key", "X-Amz-Signature"])
@pytest.mark.parametrize(
    "form", ["s3://b?{}", "s3://b/x?{}#", "s3://b/x?{} ", "s3://?{}", "s3://h:9/b?region=a&{}"]
)
def test_an_error_hides_a_secret_in_the_query(form, option):
    with pytest.raises(ValueError, match=option) as caught:
        open_mailbox(form.format(f"{option}=c2Vj/cmV0="))
    assert "c2Vj" not in str(caught.value)
    assert "cmV0" not in str(caught.value)


def test_a_customer_key_never_becomes_a_part_of_the_prefix():
    with pytest.raises(ValueError, match="SSECustomerKey is a secret"):
        parse_s3_url("s3://b/x&SSECustomerKey=c2Vj")


def test_an_error_hides_the_query_of_an_endpoint():
    with pytest.raises(ValueError, match=r"not 'https://host/\?\.{3}'$"):
        parse_s3_url("s3://b/x?endpoint=https://host/?X-Amz-Signature=c2Vj")


@pytest.mark.parametrize("option", ["aws_secret_access_key", "X-Amz-Signature", "secret"])
@pytest.mark.parametrize(
    "form",
    [
        *("s3://b/x&{}", "s3://b/x;{}", "s3://b&{}", "s3://b/x?region=a?{}"),
        *("s3://b/x?addressing=path;{}", "s3://b/x?RequestPayer=requester?{}"),
        *("https://b.s3.amazonaws.com/x&{}", "https://b.s3.amazonaws.com/x?region=a?{}"),
    ],
)
def test_a_misplaced_secret_is_refused_and_hidden(form, option):
    address = form.format(f"{option}=c2Vj/cmV0")
    with pytest.raises(ValueError, match=option) as caught:
        path_of(address) or parse_s3_url(address)
    assert "c2Vj" not in str(caught.value)
    assert "cmV0" not in str(caught.value)


def test_a_prefix_may_name_hyperparameters():
    assert parse_s3_url("s3://b/lr=1&max_tokens=5;key=2").prefix == "lr=1&max_tokens=5;key=2"
    assert parse_s3_url("s3://b/x%26secret=1").prefix == "x&secret=1"


@pytest.mark.parametrize(
    ("address", "said"),
    [
        ("s3://s3://b/runs/a", "has the scheme twice"),
        ("s3://arn:aws:s3::1:accesspoint/x.mrap/a", "Multi-Region Access Point"),
        ("arn:aws:s3::1:accesspoint/x.mrap", "Multi-Region Access Point"),
        ("https://eu-west-1.console.aws.amazon.com/s3/buckets/b?prefix=a/", "/a.region=eu-west-1'"),
    ],
)
def test_the_error_fits_the_address(address, said):
    with pytest.raises(ValueError, match=said):
        open_mailbox(address)


def test_a_share_that_is_not_mounted_gets_a_warning(tmp_path, caplog):
    open_mailbox(f"/{tmp_path}")
    assert not caplog.text
    with pytest.raises(FileNotFoundError):
        open_mailbox("//no-such-nas/share/runs", create=False)
    assert "mount the share" in caplog.text


@pytest.mark.parametrize(
    ("given", "part"),
    [
        ("s3://b/runs/a", "/s3:/"),
        ("~/runs/a", "/~/"),
        ("file:///mnt/a", "/file:/"),
        ("S3://b/a", "/S3:/"),
        ("r2://b/a", "/r2:/"),
        ("me@nas:/srv/a", "/me@nas:/"),
    ],
)
def test_an_address_that_was_made_absolute_gets_a_warning(given, part, tmp_path, caplog):
    open_mailbox(tmp_path / given)
    assert f"{part!r} is taken literally" in caplog.text


@pytest.mark.parametrize("bucket", ["b", "arn:aws:s3:eu-west-1:1:accesspoint/point"])
def test_the_suggested_url_keeps_the_bucket_and_the_options(bucket):
    with pytest.raises(ValueError, match="has no prefix") as caught:
        parse_s3_url(f"s3://{bucket}?region=eu-west-1")
    assert str(caught.value).endswith(f"s3://{bucket}/runs/example?...")


@pytest.mark.parametrize(
    ("query", "part"),
    [("region=REGION", "REGION"), ("endpoint=https://ACCOUNT.r2.cloudflarestorage.com", "ACCOUNT")],
)
def test_a_placeholder_from_the_docs_gets_a_warning(query, part, caplog):
    open_mailbox("s3://b/REGION?region=auto")
    assert not caplog.text
    open_mailbox(f"s3://b/a?{query}")
    assert f"{part} is a placeholder" in caplog.text


def test_a_url_of_any_scheme_in_a_path_gets_a_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    FilesystemMailbox(Path("gcs://b/a"))
    assert "'gcs:/' is taken literally" in caplog.text


@pytest.mark.parametrize(
    ("path", "warns"),
    [
        *((f"{host}:runs/x", True) for host in ("gpu.lab.edu", "10.0.0.5", "[::1]")),
        *((path, True) for path in ("10.0.0.6:~/runs", "[::2]:9000/b/r", "s3%3A%2F%2Fb%2Fr")),
        *((path, True) for path in ("gpu7:./runs", "minio.lab.edu/b", "10.0.0.7/b", "s3%3a//b/r")),
        *((path, False) for path in ("llama3.1:latest/x", "2026.01.02T10:30/x")),
    ],
)
def test_a_host_with_dots_gets_a_warning(path, warns, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    open_mailbox(path)
    assert ("is taken literally" in caplog.text) == warns


@pytest.mark.parametrize("encoding", ["latin-1", "koi8-r", "utf-8"])
def test_a_prefix_that_the_locale_has_misread_gets_a_warning(encoding, monkeypatch, caplog):
    monkeypatch.setattr("sys.getfilesystemencoding", lambda: encoding)
    open_mailbox("s3://b/m%C3%BCller")
    assert not caplog.text
    open_mailbox("s3://b/müller".encode().decode(encoding))
    assert ("m%C3%BCller" in caplog.text) == (encoding != "utf-8")


def test_a_prefix_that_only_the_c_library_could_decode_gets_a_warning(monkeypatch, caplog):
    monkeypatch.setattr("sys.getfilesystemencoding", lambda: "gbk")
    open_mailbox("s3://b/实验一")
    assert not caplog.text
    open_mailbox("s3://b/瀹為獙涓€")
    assert "may have misread" in caplog.text


def test_a_full_width_question_mark_gets_a_warning(caplog):
    open_mailbox("s3://b/x\uff1fregion=auto?endpoint=http://127.0.0.1:1")
    assert "put ? before the first option" in caplog.text


def test_a_folder_that_only_the_c_library_could_decode_gets_a_warning(
    monkeypatch, caplog, tmp_path
):
    monkeypatch.setattr("sys.getfilesystemencoding", lambda: "gbk")
    open_mailbox(tmp_path / "实验一")
    assert not caplog.text
    open_mailbox(tmp_path / "瀹為獙涓€")
    assert "PYTHONUTF8=1" in caplog.text
