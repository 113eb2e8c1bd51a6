"""Which stores make a long run save egress."""

from urllib.parse import urlsplit

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.mailbox.description import StoreDescription
from gradientmail.session.session import worker_of

PRIVATE = ["127.0.0.1:9000", "[::1]", "10.1.2.3", "100.64.0.7", "localhost", "minio", "nas.local"]


@pytest.mark.parametrize("host", [*PRIVATE, "store.example.com", "11.0.0.1"])
def test_a_server_is_known_by_its_address(host):
    description = StoreDescription(find_host=lambda: urlsplit(f"http://{host}").hostname)
    assert description.is_private() == (host in PRIVATE)


def is_billed(store, **options):
    with gm.Session({"w": np.ones(3, np.float32)}, store, **options) as session:
        return worker_of(session)._node.syncer.settings.is_billed


@pytest.mark.full_size
def test_the_address_decides_unless_the_user_does(moto, prefix, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", moto)
    box = gm.S3Mailbox("tests", prefix, region="us-east-1")
    assert (is_billed(box), is_billed(box, billed=True)) == (False, True)
    assert (is_billed(tmp_path), is_billed(tmp_path, billed=True)) == (False, True)
    monkeypatch.setattr(
        box, "describe_store", lambda: StoreDescription(find_host=lambda: "store.example.com")
    )
    assert (is_billed(box), is_billed(box, billed=False)) == (True, False)
