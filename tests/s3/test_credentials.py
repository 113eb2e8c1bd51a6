"""Credentials that fail locally are named as the cause, kept secret, and looked up again."""

import traceback
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from botocore.credentials import AssumeRoleCredentialFetcher, DeferredRefreshableCredentials
from botocore.exceptions import ClientError, ConfigParseError, InvalidConfigError, ProfileNotFound
from tests.s3.conftest import BUCKET
from tests.s3.fault_proxy import Fault, FaultProxy

import gradientmail as gm
from gradientmail.mailbox.s3.errors import translate
from gradientmail.mailbox.s3.requests import Requests

FAULTS = [
    ("AWS_CREDENTIAL_EXPIRATION", "2020-01-01T00:00:00Z", "no valid credentials"),
    ("AWS_CREDENTIAL_EXPIRATION", "soon", "no valid credentials"),
    ("AWS_SESSION_TOKEN", "TOPSECRET\r", "line break"),
    ("AWS_ACCESS_KEY_ID", "TOPSECRET\n", "line break"),
    ("AWS_PROFILE", "being-rewritten", "no valid credentials"),
    ("region", "a\n[default", "no valid credentials"),
    ("role_arn", "arn:aws:iam::1:role/r\nsource_profile=being-rewritten", "no valid credentials"),
    ("credential_process", "echo please log in", "no valid credentials"),
    ("credential_process", "/no/such/vault", "no valid credentials"),
]


@pytest.mark.parametrize(("name", "value", "advice"), FAULTS)
def test_refused_at_first_and_retried_in_a_run(moto, tmp_path, name, value, advice):
    options = {"region": None, "connections": 1, "addressing": "auto", "checksums": "when_required"}
    requests = Requests(BUCKET, {}, endpoint_url=moto, **options)
    for expected in (gm.MailboxRefused, gm.MailboxUnavailable):
        with pytest.MonkeyPatch.context() as patch:
            if name.isupper():
                patch.setenv(name, value)
            else:
                (tmp_path / "config").write_text(f"[default]\n{name}={value}\n")
                patch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
                patch.delenv("AWS_ACCESS_KEY_ID")
            with pytest.raises(expected, match=advice) as raised:
                requests.exists("no-key")
        assert "TOPSECRET" not in "".join(traceback.format_exception(raised.value))
        assert not requests.exists("no-key")
        requests._client = None  # as when the store rejects the old key


@pytest.mark.parametrize(
    ("status", "code", "first"),
    [
        (403, "AccessDenied", gm.MailboxRefused),
        (400, "InvalidIdentityToken", gm.MailboxRefused),
        (400, "Throttling", gm.MailboxUnavailable),
        (400, "IDPCommunicationError", gm.MailboxUnavailable),
        (503, "Unknown", gm.MailboxUnavailable),
    ],
)
def test_an_error_of_sts_is_not_the_stores(status, code, first):
    def fail():
        raise answer(status, code, "said by STS")

    provider = DeferredRefreshableCredentials(fail, "assume-role")
    with pytest.raises(ClientError) as raised:
        provider.get_frozen_credentials()
    for answered, expected in ((False, first), (True, gm.MailboxUnavailable)):
        error = translate(raised.value, "getting", answered=answered)
        assert type(error) is expected
        assert "the store answered" not in str(error)
        assert "said by STS" in str(error)
        assert ("trust policy" in str(error)) == (first is gm.MailboxRefused)


@pytest.mark.parametrize(
    ("status", "expected"),
    [(429, gm.MailboxUnavailable), (503, gm.MailboxUnavailable), (403, gm.MailboxRefused)],
)
def test_a_busy_credential_agent_is_retried_at_the_start(moto, monkeypatch, status, expected):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setattr("botocore.utils.ContainerMetadataFetcher.SLEEP_TIME", 0)
    options = {"region": None, "connections": 1, "addressing": "auto", "checksums": "when_required"}
    with FaultProxy(moto, connects=False) as agent:
        agent.decide = lambda _: Fault("answer", status, body="said by the agent")
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{agent.endpoint}/keys")
        with pytest.raises(expected, match="said by the agent"):
            Requests(BUCKET, {}, endpoint_url=moto, **options).exists("no-key")


def answer(status, code, message=""):
    fields = {"Error": {"Code": code, "Message": message}}
    return ClientError(fields | {"ResponseMetadata": {"HTTPStatusCode": status}}, "PutObject")


@pytest.mark.parametrize("code", ["InvalidTokenId", "UserSuspended"])
def test_any_denial_looks_for_new_keys(code, monkeypatch):
    old = Mock(**{"head_object.side_effect": ["first", answer(403, code)]})
    new = Mock(**{"head_object.return_value": "second"})
    monkeypatch.setattr(
        "gradientmail.mailbox.s3.requests.make_client", Mock(side_effect=[old, new])
    )
    requests = Requests(BUCKET, {}, endpoint_url=None, checksums="when_required")
    assert [requests.call("looking", "head_object") for _ in range(2)] == ["first", "second"]


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (answer(403, "InvalidTokenId"), "no valid credentials"),
        (answer(403, "InvalidTokenId"), "unset AWS_SESSION_TOKEN"),
        (answer(403, "AccessDenied", "Forbidden: Invalid signature"), "secret key is not"),
        (answer(403, "AccessDenied", "Forbidden: No such key: GK1"), "not know this access key"),
        (answer(400, "AccessDenied", "headers which were not signed"), "a proxy adds or removes"),
        (answer(400, "InvalidToken"), "unset AWS_SESSION_TOKEN"),
        (ProfileNotFound(profile="typo"), "unset AWS_PROFILE"),
        (ConfigParseError(path="credentials"), "PYTHONUTF8=1"),
        (answer(501, "NotImplemented", "but KMS is not configured"), "ServerSideEncryption"),
        (answer(400, "InvalidArgument", "requires x-amz-server-side-encryption"), "SSEKMSKeyId"),
        (answer(400, "InvalidArgument", "Credential access key has length 3"), "is malformed"),
        (answer(400, "AuthorizationHeaderMalformed", "a non-empty Access Key"), "is malformed"),
        (answer(400, "XMinioInvalidObjectName", "unsupported characters"), "plainer prefix"),
        (InvalidConfigError(error_msg="Invalid CA bundle: it is empty"), "REQUESTS_CA_BUNDLE"),
        (answer(402, "PaymentRequired"), "provider"),
        (answer(403, "NotEntitled", "Please enable R2"), "provider"),
        (answer(403, "StorageLimitExceeded", "You have reached your limit"), "quota is used up"),
        (answer(400, "InvalidRequest", "Object is WORM protected"), "forbids deleting"),
    ],
)
def test_the_advice_follows_the_stores_words(error, advice):
    assert advice in str(translate(error, "putting", answered=False))


def test_a_renewed_file_is_read_although_a_denial_has_just_caused_a_lookup(tmp_path, monkeypatch):
    monkeypatch.setattr("gradientmail.mailbox.s3.requests.DENIED_SECONDS", 1e9)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file := tmp_path / "credentials"))
    denied = answer(403, "AccessDenied")
    old = Mock(**{"head_object.side_effect": ["first", *[denied] * 9]})
    new = Mock(**{"head_object.return_value": "second"})
    make = Mock(side_effect=[old, old, new])
    monkeypatch.setattr("gradientmail.mailbox.s3.requests.make_client", make)
    requests = Requests(BUCKET, {}, endpoint_url=None, checksums="when_required")
    requests.call("looking", "head_object")
    for _ in range(2):
        with pytest.raises(gm.MailboxRefused):
            requests.call("looking", "head_object")
    assert make.call_count == 2
    file.write_text("renewed")
    assert requests.call("looking", "head_object") == "second"


def test_a_malformed_configuration_is_named(moto, tmp_path, monkeypatch):
    (tmp_path / "config").write_text("[default]\ns3 =\naddressing_style = path\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    options = {"region": None, "connections": 1, "addressing": "auto", "checksums": "when_required"}
    with pytest.raises(gm.MailboxRefused, match=r"\.aws/config.*indented"):
        Requests(BUCKET, {}, endpoint_url=moto, **options).exists("key")


def test_new_keys_are_found_after_the_very_first_request_was_denied(monkeypatch):
    old = Mock(**{"head_object.side_effect": [answer(403, "AccessDenied")] * 9})
    new = Mock(**{"head_object.return_value": "found"})
    make = Mock(side_effect=[old, new])
    monkeypatch.setattr("gradientmail.mailbox.s3.requests.make_client", make)
    requests = Requests(BUCKET, {}, endpoint_url=None, checksums="when_required")
    assert requests.call("looking", "head_object") == "found"


def test_a_role_that_cannot_be_renewed_takes_the_new_key(moto, tmp_path, monkeypatch, caplog):
    """Otherwise each request retries the renewal, and botocore logs a traceback each time."""
    keys = tmp_path / "credentials"
    keys.write_text("[default]\naws_access_key_id=old\naws_secret_access_key=s\n")
    role = "[profile r]\nrole_arn=arn:aws:iam::123456789012:role/r\nsource_profile=default\n"
    (tmp_path / "config").write_text(role)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(keys))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_PROFILE", "r")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    asked = []

    def assume_role(fetcher):
        asked.append(fetcher._source_credentials.access_key)
        if asked[-1] == "old" and len(asked) > 1:
            raise answer(403, "InvalidClientTokenId")
        ends = datetime.now(UTC) + timedelta(minutes=14 if asked[-1] == "old" else 60)
        found = {"AccessKeyId": "a", "SecretAccessKey": "s", "SessionToken": "t"}
        return {"Credentials": found | {"Expiration": ends}}

    monkeypatch.setattr(AssumeRoleCredentialFetcher, "_get_credentials", assume_role)
    options = {"connections": 1, "addressing": "auto", "checksums": "when_required"}
    requests = Requests(BUCKET, {}, endpoint_url=moto, region="us-east-1", **options)
    assert not requests.exists("no-key")
    keys.write_text("[default]\naws_access_key_id=newer\naws_secret_access_key=s\n")
    caplog.clear()
    for _ in range(5):
        assert not requests.exists("no-key")
    assert asked[-1] == "newer"
    assert not [record for record in caplog.records if record.exc_info]
    client = requests.client()
    keys.write_text("[default]\naws_access_key_id=for-other-work\naws_secret_access_key=s\n")
    assert requests.client() is client  # credentials that work are kept


@pytest.mark.parametrize("bundle", ["/no/such/authority.pem", __file__])
def test_a_certificate_file_that_cannot_be_used_is_named(moto, monkeypatch, bundle):
    monkeypatch.setenv("AWS_CA_BUNDLE", bundle)
    options = {"region": None, "connections": 1, "addressing": "auto", "checksums": "when_required"}
    requests = Requests(BUCKET, {}, endpoint_url=moto.replace("http:", "https:"), **options)
    with pytest.raises(gm.MailboxRefused, match=r"cannot be read.*AWS_CA_BUNDLE"):
        requests.exists("no-key")


@pytest.mark.parametrize("code", ["MissingFields", "InvalidArgument"])
def test_a_malformed_key_of_a_rotation_can_be_corrected(code, monkeypatch, tmp_path):
    keys = tmp_path / "credentials"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(keys))

    def client(**_):
        head = {"side_effect": answer(400, code)} if "," in keys.read_text() else {}
        return Mock(head_object=Mock(return_value="there", **head))

    monkeypatch.setattr("gradientmail.mailbox.s3.requests.make_client", client)
    requests = Requests(BUCKET, {}, endpoint_url=None, checksums="when_required")
    keys.write_text("old")
    assert requests.call("looking", "head_object") == "there"
    keys.write_text("new,secret")
    requests._client = None  # as when the store rejects the old key
    with pytest.raises(gm.MailboxRefused, match="access key" if code[0] == "M" else code):
        requests.call("looking", "head_object")
    keys.write_text("new")
    with suppress(gm.MailboxRefused):  # a node repeats its calls
        requests.call("looking", "head_object")
    assert requests.call("looking", "head_object") == "there"
