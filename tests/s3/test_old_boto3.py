"""A boto3 that was on the machine before may be older than the extra ``s3`` requires."""

import pickle

import pytest

import gradientmail as gm


def test_a_boto3_without_readinto_is_refused_with_the_command_to_upgrade(monkeypatch):
    monkeypatch.setattr("boto3.__version__", "1.37.3")
    gm.S3Mailbox("tests", "p")  # the feature decides, not the number
    monkeypatch.delattr("botocore.response.StreamingBody.readinto")
    with pytest.raises(gm.MissingExtra) as caught:
        gm.S3Mailbox("tests", "p")
    said = "boto3 1.37.3 is too old; upgrade it with: pip install -U boto3"
    assert str(caught.value) == str(pickle.loads(pickle.dumps(caught.value))) == said
