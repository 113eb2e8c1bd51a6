"""``hf://buckets/…`` against a stand-in that follows the gateway's documentation."""

import pickle
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
from tests.mailbox.s3 import hugging_face
from tests.mailbox.s3.boxes import get, keys, payload, put
from tests.mailbox.s3.hugging_face import KEY, SECRET, Gateway

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.mailbox.description import description_of
from gradientmail.mailbox.quota import stated_quota
from gradientmail.testing.mailbox_contract import MailboxContract


@pytest.fixture
def gateway(monkeypatch, tmp_path, _credentials):
    monkeypatch.chdir(tmp_path)
    with Gateway() as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        yield running


def train(address, steps=3, total_samples=None):
    model = {"weight": np.zeros(4, np.float32)}
    options = gm.DiLoCo(sync_every=1, fragments=1, overlap_steps=0, total_samples=total_samples)
    with gm.Session(model, address, algorithm=options, callbacks=[], billed=False) as session:
        for _ in range(steps):
            model["weight"] += 1
            session.step(samples=1)
    return model["weight"]


def writes(gateway):
    return [path for method, path, _ in gateway.requests if method != "GET"]


@pytest.mark.one_case
class TestContract(MailboxContract):
    examples = 3
    many_keys = 80
    large_bytes = 2 * 2**20

    @pytest.fixture
    def open_mailbox(self, gateway):
        gateway.quotas = {"api": 10**6, "resolvers": 10**6}
        address = f"{gateway.bucket()}/run"
        return lambda: gm.open_mailbox(address)


def test_every_command_takes_the_address(gateway, capsys):
    bucket = gateway.bucket()
    address = f"{bucket}/sweep" + "/lr-3"
    weight = train(address)
    assert str(gm.open_mailbox(address)) == address
    for line in (
        f"doctor {bucket}/new --large 1",
        f"status {address}",
        f"verify {address}",
        f"report {address}",
        f"fork {address} {bucket}/fork",
        f"stop {address}",
        f"delete --yes {address}",
        f"export {bucket}/fork model.safetensors",
    ):
        assert main(shlex.split(line)) == 0, capsys.readouterr()
    assert weight.any()
    assert weight.tobytes() in Path("model.safetensors").read_bytes()
    capsys.readouterr()
    assert main(["list", bucket]) == 0
    _, *rows = capsys.readouterr().out.splitlines()
    assert [row.split()[0] for row in rows] == [f"{bucket}/fork"]
    assert gateway.refused == 0


@pytest.mark.parametrize("is_preset", [True, False])
def test_the_advice_at_a_finished_run_reaches_the_store(gateway, is_preset):
    """The gateway refuses the checksums that an address without its options would send."""
    address = f"{gateway.bucket()}/run"
    if not is_preset:
        endpoint = f"{gateway.environment['GRADIENTMAIL_HF_ENDPOINT']}/{hugging_face.USER}"
        options = f"endpoint={endpoint}&region=us-east-1&checksums=when_required"
        address = f"s3://{address.split('/')[-2]}/run?{options}"
    train(address, total_samples=3)
    with pytest.raises(gm.RunConfigMismatch) as refusal:
        train(address, total_samples=3)
    new = address.replace("/run?", "/new?") if "?" in address else f"{address}-new"
    export, fork, *_ = re.findall(r"gm\.\w+\(.*\)", str(refusal.value))
    assert eval(export).exists()
    assert eval(fork.replace("<a new address>", repr(new))) == new


def test_a_payload_is_sent_in_the_parts_that_the_gateway_asks_for(gateway, part_bytes, monkeypatch):
    monkeypatch.setattr("gradientmail.mailbox.s3.hugging_face.PART_BYTES", 3 * part_bytes)
    box = pickle.loads(pickle.dumps(gm.open_mailbox(f"{gateway.bucket()}/run")))
    for nbytes, parts in ((3 * part_bytes, 0), (5 * part_bytes, 2)):
        key, data = payload(nbytes)
        assert put(box, key, data)
        assert get(box, key) == data
        assert sum("partNumber" in query for _, _, query in gateway.requests) == parts


# Keys


@pytest.mark.parametrize("access_key", ["", "AKIAOFAMAZON"])
def test_without_its_key_nothing_is_sent_and_the_error_says_how_to_make_one(
    gateway, monkeypatch, access_key
):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", access_key)
    with pytest.raises(gm.MailboxRefused, match=r"settings/tokens.*Generate S3 credentials"):
        train(f"{gateway.bucket()}/run")
    assert gateway.requests == []


def test_a_revoked_key_gets_that_advice_too(gateway, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "HFAKREVOKED")
    with pytest.raises(gm.MailboxRefused, match="Generate S3 credentials"):
        train(f"{gateway.bucket()}/run")


def test_the_profile_hf_works_beside_the_keys_of_amazon(gateway, monkeypatch):
    Path("keys").write_text(f"[hf]\naws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "keys")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIAOFAMAZON")
    assert put(gm.open_mailbox(f"{gateway.bucket()}/run"), "key", b"")


def test_a_missing_bucket_is_to_be_created_as_a_private_one(gateway):
    with pytest.raises(gm.MailboxRefused, match="hf buckets create ada/none --private"):
        train("hf://buckets/ada/none/run")


# Public buckets


def test_a_new_run_in_a_public_bucket_needs_the_users_word(gateway):
    address = f"{gateway.bucket(private=False)}/run"
    with pytest.raises(gm.MailboxRefused, match=r"is public.*add \?public=true"):
        train(address)
    assert writes(gateway) == []
    train(f"{address}?public=true")
    assert str(gm.open_mailbox(f"{address}?public=true")) == f"{address}?public=true"
    train(address)  # the run is no longer new


def test_no_command_creates_a_run_in_a_public_bucket(gateway, capsys):
    public = f"{gateway.bucket(private=False)}/run"
    train("run")
    assert main(["fork", "run", public]) == 1
    assert main(["run", public, "--", "touch", "started"]) == 1
    assert capsys.readouterr().err.count("is public") == 2
    assert (writes(gateway), Path("started").exists()) == ([], False)
    assert main(["doctor", public, "--large", "1", "--samples", "1"]) == 0
    assert "is public" in capsys.readouterr().out


def test_the_gateways_s3_address_is_checked_too(gateway):
    name = gateway.bucket(private=False).rpartition("/")[2]
    options = "region=us-east-1&addressing=path&checksums=when_required"
    with pytest.raises(gm.MailboxRefused, match=f"{hugging_face.USER}/{name} is public") as refusal:
        train(f"s3://{name}/run?endpoint=https://s3.hf.co/{hugging_face.USER}&{options}")
    advised = str(refusal.value).split()[-1]
    assert advised == f"hf://buckets/{hugging_face.USER}/{name}/run?public=true"
    train(advised)


def test_so_is_a_gateway_that_only_the_clients_configuration_names(gateway, monkeypatch):
    name = gateway.bucket(private=False).rpartition("/")[2]
    server = gateway.environment["GRADIENTMAIL_HF_ENDPOINT"]
    monkeypatch.setattr("gradientmail.mailbox.s3.hugging_face.GATEWAY", server)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"{server}/{hugging_face.USER}")
    address = f"s3://{name}/run?region=us-east-1&addressing=path&checksums=when_required"
    with pytest.raises(gm.MailboxRefused, match=f"{hugging_face.USER}/{name} is public"):
        train(address)
    train("run")
    assert main(["fork", "run", address]) == 1
    assert writes(gateway) == []


@pytest.mark.parametrize("status", [403, 429, 500])
def test_if_the_hub_does_not_tell_a_new_run_needs_that_word_too(gateway, status):
    gateway.api_status = status
    address = f"{gateway.bucket()}/run"
    with pytest.raises(gm.MailboxRefused, match=rf"cannot tell.*{status}.*\?public=true"):
        train(address)
    assert writes(gateway) == []


# Quotas


def test_the_quota_is_that_of_a_free_account_until_the_gateway_states_one(gateway):
    gateway.quotas = {"api": 2500, "resolvers": 12_000}
    box = gm.open_mailbox(f"{gateway.bucket()}/run")
    find = description_of(box).find_quota
    assert [(find(is_read).requests, find(is_read).remaining) for is_read in (False, True)] == [
        (1000, None),
        (5000, None),
    ]
    assert (keys(box), keys(box), get(box, "missing")) == ([], [], None)
    assert (find(False).requests, find(False).remaining, find(False).seconds) == (2500, 2498, 300)
    assert (find(True).requests, find(True).remaining) == (12_000, 11_999)


@pytest.mark.parametrize(
    ("state", "policy", "expected"),
    [
        ('"api";r=7;t=20', '"fixed window";"api";q=100;w=60', (100, 60, 7, 20)),
        ('"a";r=1;t=1, "b"; r=2; t=30', '"a";q=10;w=1, "b";q=60;w=60', (60, 60, 2, 30)),
        ('"api";r=7', '"api";q=100;w=60', (100, 60, 7, 60)),
        ('"api";r=7;t=20', '"other";q=100;w=60', None),
        ('"api";r=7;t=20', '"api";q=0;w=0', None),
        ('"api";r=-7;t=x', '"api";q=100;w=60', None),
        ("limit=100, remaining=7", "", None),
    ],
)
def test_the_headers_are_read(state, policy, expected):
    quota = stated_quota({"ratelimit": state, "ratelimit-policy": policy})
    assert expected == (
        quota and (quota.requests, quota.seconds, quota.remaining, quota.seconds_left)
    )
