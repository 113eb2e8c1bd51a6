"""A refusal gets the advice that the store's words call for, and commands take a customer key."""

import asyncio
import base64

import botocore.exceptions
import pytest
import urllib3
from tests.exchange.wire import recorded

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.commands.stores import checks
from gradientmail.mailbox.s3.errors import translate

VARIABLE = "GRADIENTMAIL_SSE_CUSTOMER_KEY"
WITH_KEYS = "Requests specifying Server Side Encryption with Customer provided keys must"


def advice(status, code, words):
    parsed = {
        "Error": {"Code": code, "Message": words},
        "ResponseMetadata": {"HTTPStatusCode": status},
    }
    error = botocore.exceptions.ClientError(parsed, "GetObject")
    return str(translate(error, "getting 'a'", answered=False)).partition("); ")[2]


@pytest.mark.parametrize(
    ("status", "code", "words", "expected"),
    [
        (400, "InvalidArgument", f"{WITH_KEYS} provide the customer key.", VARIABLE),
        (403, "AccessDenied", f"{WITH_KEYS} provide the correct secret key.", VARIABLE),
        (400, "InvalidRequest", f"{WITH_KEYS} be made over a secure connection.", "https://"),
        (400, "InvalidRequest", "It was stored using a form of Server Side Encryption.", VARIABLE),
        (400, "InvalidRequest", "The encryption parameters are not applicable.", VARIABLE),
        (400, "InvalidArgument", "S3 API Requests must be made to API port.", "console"),
        (403, "Forbidden", "Please use virtual hosted style to access.", "addressing=virtual"),
        (403, "PathStyleDomainForbidden", "Use virtual-styled domain.", "addressing=virtual"),
        (403, "AccessDenied", "Transaction (Class B) cap exceeded.", "raise the cap"),
        (403, "AccessDenied", "No with an explicit deny in a service control policy", "override"),
        (403, "AccessDenied", "No because no VPC endpoint policy allows it", "VPC endpoint"),
        (400, "StorageQuotaExceeded", "Your account has exceeded its storage quota", "free space"),
        (400, "KMS.AccessDeniedException", "Not authorized", "kms:GenerateDataKey"),
        (400, "KMS.InvalidKeyUsageException", "The key is asymmetric", "symmetric"),
        (400, "InvalidArgument", "The encryption method specified is not supported", "SSEKMSKeyId"),
        (409, "ObjectLockedByBucketPolicy", "The object is locked", "without such a rule"),
        (501, "NotImplemented", "Header 'x-amz-acl' not implemented", "remove the parameter ACL"),
        (501, "NotImplemented", "Header 'x-amz-request-payer' not implemented", "RequestPayer"),
        (403, "AccessDenied", "Prevented by the BlockPublicAcls setting", "parameter ACL"),
        (400, "InvalidArgument", "X-Amz-Security-Token", "AWS_SESSION_TOKEN"),
        (400, "InvalidArgument", "illegal base64 data at input byte 0", "SSEKMSEncryptionContext"),
        (400, "InvalidArgument", "'x-amz-server-side-encryption-context' is no JSON", "base64"),
        (400, "InvalidArgument", "KMS keys must be made over a secure connection", "encryption"),
        (501, "NotImplemented", "Header 'x-amz-storage-class' not implemented", "StorageClass"),
        (501, "NotImplemented", "Header 'x-amz-expected-bucket-owner' unknown", "ExpectedBucket"),
        (400, "InvalidRegionName", "The region name is not valid", "region=..."),
        (400, "UserProjectMissing", "No user project provided", "requester pays"),
    ],
)
def test_the_words_decide(status, code, words, expected):
    said = advice(status, code, words)
    assert expected in said
    assert "checksums" not in said
    assert "credentials may not" not in said


@pytest.mark.parametrize(
    ("status", "words"), [(400, "no"), (501, "no"), (400, "required with Object Lock")]
)
def test_advice_on_checksums_has_both_spellings(status, words):
    said = advice(status, "New", words)
    assert 'request_checksums="when_required"' in said
    assert " checksums=when_required" in said


def test_commands_take_the_customer_key_from_the_environment(
    seaweedfs, prefix, monkeypatch, capsys
):
    key, other = (base64.b64encode(bytes([byte]) * 32).decode() for byte in (1, 2))
    parameters = {"SSECustomerKey": key, "SSECustomerAlgorithm": "AES256"}
    box = gm.S3Mailbox(
        "tests", prefix, endpoint_url=seaweedfs, region="us-east-1", parameters=parameters
    )
    manifest = recorded("f32-default", "manifest.json")["manifest.json"]
    asyncio.run(box.put_if_absent("manifest.json", manifest))
    url = f"s3://tests/{prefix}?endpoint={seaweedfs}&region=us-east-1"
    for wrong in ("", other):
        monkeypatch.setenv(VARIABLE, wrong)
        assert main(["stop", url, "--cancel"]) == 1
        said = capsys.readouterr().err
        assert VARIABLE in said
        assert other not in said
    monkeypatch.setenv(VARIABLE, key)
    assert main(["stop", url, "--cancel"]) == 0
    monkeypatch.setattr(checks, "RACES", 0)
    assert main(["doctor", url, "--keys", "1", "--samples", "1", "--large", "1"]) == 0
    assert "one is here already" in capsys.readouterr().out


def test_a_bucket_that_blocks_customer_keys_is_not_blamed_on_the_key():
    words = (
        "User: trainer is not authorized to perform: s3:PutObject because this bucket has blocked "
        "upload requests that specify Server Side Encryption with Customer provided keys (SSE-C)."
    )
    assert advice(403, "AccessDenied", words).startswith("the bucket blocks customer keys")


def test_a_long_denial_keeps_its_reason_and_names_in_it_do_not_decide():
    words = f'No on resource: "arn:aws:s3:::quota/{"x" * 2000}" because no session policy allows it'
    assert "may not do that" in advice(403, "AccessDenied", words)
    error = botocore.exceptions.ClientError({"Error": {"Code": "Denied", "Message": words}}, "Get")
    said = str(translate(error, "getting 'a'", answered=False))
    assert "because no session policy allows it)" in said
    assert len(said) < 1000


@pytest.mark.parametrize(
    ("scheme", "answered", "hint"),
    [("http", False, True), ("http", True, False), ("https", False, False)],
)
def test_a_connection_that_is_closed_at_once_may_lack_tls(scheme, answered, hint):
    reset = urllib3.exceptions.ProtocolError("Connection broken")
    for error in (botocore.exceptions.ConnectionClosedError(endpoint_url=""), reset):
        said = str(translate(error, f"getting 'a' at {scheme}://127.0.0.1:9", answered=answered))
        assert ("expects TLS" in said) == hint
