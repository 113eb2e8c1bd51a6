"""A bucket that keeps what a run deletes: the mailbox says so, until a rule removes it."""

import asyncio
import re
from unittest.mock import Mock

import pytest
from tests.s3 import servers
from tests.s3.conftest import BUCKET

from gradientmail.mailbox.base import Cautious
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.mailbox.s3.versions import version_cautions


def subjects(endpoint: str, bucket: str, prefix: str = "one") -> list[str]:
    box = S3Mailbox(bucket, prefix, endpoint_url=endpoint, region="us-east-1")
    assert isinstance(box, Cautious)
    return [caution.subject for caution in asyncio.run(box.cautions())]


def test_versions_are_noticed_until_a_rule_removes_them(moto: str) -> None:
    client, bucket = servers.client(moto), "versioned"
    client.create_bucket(Bucket=bucket)
    assert subjects(moto, bucket) == []
    client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    assert subjects(moto, bucket) == ["versions"]

    def rule(**changes) -> None:
        rule = {
            "ID": "versions",
            "Status": "Enabled",
            "Filter": {"Prefix": "one/"},
            "NoncurrentVersionExpiration": {"NoncurrentDays": 1},
            "Expiration": {"ExpiredObjectDeleteMarker": True},
            **changes,
        }
        client.put_bucket_lifecycle_configuration(
            Bucket=bucket, LifecycleConfiguration={"Rules": [rule]}
        )

    rule()
    assert subjects(moto, bucket) == []
    assert subjects(moto, bucket, "other") == ["versions"]
    rule(Filter={"Prefix": ""})
    assert subjects(moto, bucket, "other") == []
    rule(Expiration={"ExpiredObjectDeleteMarker": False})
    assert subjects(moto, bucket) == ["delete markers"]
    rule(Status="Disabled")
    assert subjects(moto, bucket) == ["versions"]
    rule(Filter={"Tag": {"Key": "a", "Value": "b"}})
    assert subjects(moto, bucket) == ["versions"]
    client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Suspended"})
    assert subjects(moto, bucket) == []


def test_a_locked_bucket_takes_writes_and_no_rule_shortens_its_retention(moto: str) -> None:
    client = servers.client(moto)
    rule = {"Status": "Enabled", "Prefix": "", "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    rule |= {"Expiration": {"ExpiredObjectDeleteMarker": True}}
    for unit, count, expected in ("Years", 1, [True]), ("Days", 8, [True]), ("Days", 7, []):
        bucket = f"locked-{count}"
        client.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
        client.put_bucket_lifecycle_configuration(
            Bucket=bucket, LifecycleConfiguration={"Rules": [rule]}
        )
        box = S3Mailbox(bucket, "one", endpoint_url=moto, region="us-east-1")
        lock = {"DefaultRetention": {"Mode": "COMPLIANCE", unit: count}}
        client.put_object_lock_configuration(
            Bucket=bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": lock}
        )
        assert ["Object Lock" in one.detail for one in asyncio.run(box.cautions())] == expected


@pytest.mark.parametrize("endpoint", ["seaweedfs"], indirect=True)
def test_a_server_as_it_comes(endpoint: str, prefix: str) -> None:
    assert subjects(endpoint, "tests", prefix) == []


@pytest.mark.parametrize(
    ("kind", "days"), [("STANDARD_IA", ["30 days"]), ("GLACIER_IR", ["90 days"]), ("STANDARD", [])]
)
def test_a_storage_class_with_a_minimum_duration_is_named(moto, prefix, kind, days):
    box = S3Mailbox(
        BUCKET, prefix, endpoint_url=moto, region="us-east-1", parameters={"StorageClass": kind}
    )
    assert [re.findall(r"\d+ days", one.detail)[0] for one in asyncio.run(box.cautions())] == days


@pytest.mark.parametrize(
    ("host", "cautions"), [("a.eu.r2.cloudflarestorage.com", 0), ("s3.amazonaws.com", 1)]
)
def test_r2_sends_version_ids_and_keeps_no_versions(host, cautions):
    requests = Mock(keeps_versions=True, **{"follow_up.return_value": {}})
    requests.client().meta.endpoint_url = f"https://{host}"
    assert len(version_cautions(requests, "run/")) == cautions
