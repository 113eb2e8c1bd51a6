"""What a bucket bills or deletes behind a run's back."""

import asyncio
from datetime import timedelta

import pytest
from tests.mailbox.s3 import servers
from tests.mailbox.s3.boxes import BUCKET, always, mailbox, put, wait_for
from tests.mailbox.s3.fault_proxy import Fault

from gradientmail import S3Mailbox
from gradientmail.mailbox.s3 import leftovers


def subjects(box):
    return [caution.subject for caution in asyncio.run(box.cautions())]


def test_versions_are_noticed_until_a_rule_removes_them(moto):
    s3 = servers.client(moto)
    s3.create_bucket(Bucket="versioned")
    s3.put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
    box = S3Mailbox("versioned", "one", endpoint_url=moto, region="us-east-1")
    assert subjects(box) == ["versions"]
    rule = {"Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    for change, expected in [
        ({}, []),
        ({"Filter": {"Prefix": "one/"}}, []),
        ({"Filter": {"Prefix": "other/"}}, ["versions"]),
        ({"Filter": {"Tag": {"Key": "a", "Value": "b"}}}, ["versions"]),
        ({"Status": "Disabled"}, ["versions"]),
        ({"NoncurrentVersionExpiration": {"NoncurrentDays": 30}}, ["versions"]),
    ]:
        rules = {"Rules": [rule | change]}
        s3.put_bucket_lifecycle_configuration(Bucket="versioned", LifecycleConfiguration=rules)
        assert subjects(box) == expected, change


def test_a_plain_bucket_gets_no_warning(endpoint, prefix):
    assert subjects(mailbox(endpoint, prefix)) == []


def test_a_rule_that_will_delete_the_run_is_noticed(box, proxy):
    expires = 'x-amz-expiration: expiry-date="Fri, 23 Dec 2050 00:00:00 GMT", rule-id="all"'
    proxy.decide = always(Fault("answer", 200, headers=('ETag: "1"', expires)), "PUT")
    assert put(box, "manifest.json", b"{}")
    assert subjects(box) == ["expiration"]


PAYLOAD = f"{'a' * 64}.safetensors"
OUR_UPLOADS = [f"blobs/init/0/{PAYLOAD}.zst", f"doctor-0123456789ab/blobs/{PAYLOAD}"]
OTHER_UPLOADS = ["datasets/corpus.tar", "blobs/model.safetensors", f"cache/{PAYLOAD}"]


@pytest.mark.parametrize("is_old", [True, False])
def test_the_first_put_removes_only_old_leftovers_of_nodes(proxy, prefix, monkeypatch, is_old):
    monkeypatch.setattr(leftovers, "OLD", timedelta(days=-1 if is_old else 36_500))
    s3 = servers.client(proxy.upstream)
    base = f"{prefix}/"
    for key in OUR_UPLOADS + OTHER_UPLOADS:
        s3.create_multipart_upload(Bucket=BUCKET, Key=base + key)
    for key in ".tmp/create-once-0123456789abcdef", ".tmp/notes.txt":
        s3.put_object(Bucket=BUCKET, Key=base + key, Body=b"1")
    put(mailbox(proxy.endpoint, prefix), "a", b"1")
    wait_for(proxy, *(("DELETE", "0123456789abcdef") if is_old else ("GET", "list-type=2")))
    uploads = s3.list_multipart_uploads(Bucket=BUCKET, Prefix=base)["Uploads"]
    kept = OTHER_UPLOADS if is_old else OTHER_UPLOADS + OUR_UPLOADS
    assert {upload["Key"].removeprefix(base) for upload in uploads} == set(kept)
    assert s3.list_objects_v2(Bucket=BUCKET, Prefix=f"{base}.tmp/")["KeyCount"] == 2 - is_old


def test_a_server_that_the_environment_names_is_not_aws(moto, prefix, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", moto)
    box = S3Mailbox("tests", prefix, region="us-east-1")
    assert put(box, "a", b"")
    assert (box._connected().endpoint, box.describe_store().provider()) == (moto, "")
    monkeypatch.setattr(type(box._connected()), "endpoint", "https://s3.eu-west-1.amazonaws.com")
    assert box.describe_store().provider() == "AWS"
