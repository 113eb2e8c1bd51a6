"""A mailbox removes what killed nodes have left in a bucket, and nothing of other programs."""

import asyncio
from datetime import timedelta

import pytest
from tests.s3 import servers
from tests.s3.conftest import BUCKET

from gradientmail.mailbox.s3 import probe
from gradientmail.mailbox.s3.store import S3Mailbox

PAYLOAD = f"{'a' * 64}.safetensors"
OUR_UPLOADS = [f"blobs/init/0/{PAYLOAD}.zst", f"doctor-0123456789ab/blobs/{PAYLOAD}"]
OTHER_UPLOADS = ["datasets/corpus.tar", "blobs/model.safetensors", f"cache/{PAYLOAD}"]
OUR_OBJECTS = [".tmp/create-once-0123456789abcdef", ".tmp/create-once-0123456789abcdef-without"]
OTHER_OBJECTS = [".tmp/notes.txt", ".tmp/a/b/c", ".tmp/create-once-notes.txt"]


@pytest.mark.parametrize("is_old", [True, False])
def test_only_its_own_old_leftovers_are_removed(moto, prefix, monkeypatch, is_old):
    monkeypatch.setattr(probe, "OLD", timedelta(days=-1 if is_old else 36_500))
    client, base = servers.client(moto), f"{prefix}/"
    for key in OUR_UPLOADS + OTHER_UPLOADS:
        client.create_multipart_upload(Bucket=BUCKET, Key=base + key)
    for key in OUR_OBJECTS + OTHER_OBJECTS:
        client.put_object(Bucket=BUCKET, Key=base + key, Body=b"1")
    box = S3Mailbox(BUCKET, prefix, endpoint_url=moto, region="us-east-1")
    assert asyncio.run(box.list("")) == []
    probe.tidy(box._here().requests, base, f"{base}.tmp/")

    def names(answer, what):
        return {one["Key"].removeprefix(base) for one in answer.get(what, ())}

    uploads = names(client.list_multipart_uploads(Bucket=BUCKET, Prefix=base), "Uploads")
    objects = names(client.list_objects_v2(Bucket=BUCKET, Prefix=base), "Contents")
    assert uploads == set(OTHER_UPLOADS if is_old else OTHER_UPLOADS + OUR_UPLOADS)
    assert objects == set(OTHER_OBJECTS if is_old else OTHER_OBJECTS + OUR_OBJECTS)
