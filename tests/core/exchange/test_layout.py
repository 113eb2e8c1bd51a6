"""Keys: exact, strict, and the same both ways."""

import string
import unicodedata
from collections.abc import Callable

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from tests.core.exchange.wire import RUNS, key_of, recorded

from gradientmail.core.exchange import layout, node_ids
from gradientmail.core.exchange.layout import RAW_EXT, ZSTD_EXT, BlobKey
from gradientmail.features.queues.keys import (
    arrival_key,
    arrivals_prefix,
    parse_arrival_key,
    unit_key,
)

SHA = "0123456789abcdef" * 4
ids = st.text(string.ascii_lowercase + string.digits + "-", min_size=1, max_size=64)
rounds = st.integers(0, layout.MAX_ROUND)
shas = st.binary(min_size=32, max_size=32).map(bytes.hex)
exts = st.sampled_from([RAW_EXT, ZSTD_EXT])

PARSERS: list[Callable[[str], object]] = [
    layout.parse_round_key,
    layout.parse_snapshot_key,
    layout.parse_claim_key,
    layout.parse_beat_key,
    layout.parse_blob_key,
    parse_arrival_key,
]

KEYS = [
    (layout.MANIFEST, "manifest.json"),
    (layout.round_key(0), "rounds/0000000000.json"),
    (layout.round_key(1234567890), "rounds/1234567890.json"),
    (layout.snapshot_key(7, "a-1"), "snapshots/0000000007/a-1.json"),
    (layout.claim_key(7, 1), "claims/0000000007/001.json"),
    (layout.claim_key(7, 1000), "claims/0000000007/1000.json"),
    (layout.claim_key(None, 2), "claims/manifest/002.json"),
    (layout.beat_key("a-1", 0), "leases/a-1/0000000000.json"),
    (layout.beats_prefix("a-1"), "leases/a-1/"),
    (layout.init_blob_key(2, SHA, RAW_EXT), f"blobs/init/002/{SHA}.safetensors"),
    (layout.round_blob_key(3, SHA, ZSTD_EXT), f"blobs/rounds/0000000003/{SHA}.safetensors.zst"),
    (
        layout.snapshot_blob_key(3, "b", SHA, RAW_EXT),
        f"blobs/snapshots/0000000003/b/{SHA}.safetensors",
    ),
    (layout.blobs_round_prefix(3), "blobs/rounds/0000000003/"),
    (unit_key("shard 1.tar"), "units/shard 1.tar"),
    (arrivals_prefix("épreuve"), "barriers/épreuve/"),
    (arrival_key("start", "a-1"), "barriers/start/a-1"),
]


@pytest.mark.parametrize(("built", "key"), KEYS)
def test_keys_are_exactly_these(built: str, key: str) -> None:
    assert built == key


@given(r=rounds, p=st.integers(0, layout.MAX_COUNT), n=st.integers(1, layout.MAX_COUNT))
def test_numbers_are_parsed_back_from_their_keys(r: int, p: int, n: int) -> None:
    assert layout.parse_round_key(layout.round_key(r)) == r
    assert layout.parse_claim_key(layout.claim_key(r, n)) == (r, n)
    assert layout.parse_claim_key(layout.claim_key(None, n)) == (None, n)
    blob = layout.parse_blob_key(layout.init_blob_key(p, SHA, RAW_EXT))
    assert blob == BlobKey("init", p, None, SHA, RAW_EXT)


@given(r=rounds, n=rounds, learner=ids, sha=shas, ext=exts)
def test_ids_are_parsed_back_from_their_keys(
    r: int, n: int, learner: str, sha: str, ext: str
) -> None:
    assert layout.parse_snapshot_key(layout.snapshot_key(r, learner)) == (r, learner)
    assert layout.parse_beat_key(layout.beat_key(learner, n)) == (learner, n)
    for key, blob in (
        (layout.round_blob_key(r, sha, ext), BlobKey("round", r, None, sha, ext)),
        (layout.snapshot_blob_key(r, learner, sha, ext), BlobKey("snapshot", r, learner, sha, ext)),
    ):
        assert layout.parse_blob_key(key) == blob


@given(name=st.text(max_size=20), learner=ids)
@example(name="\U0002f800", learner="a")
def test_names_are_parsed_back_from_their_keys_or_refused(name: str, learner: str) -> None:
    composed = unicodedata.normalize("NFC", name)
    try:
        assert unit_key(name) == f"units/{composed}"
    except ValueError:
        with pytest.raises(ValueError, match="barrier name"):
            arrival_key(name, learner)
    else:
        assert parse_arrival_key(arrival_key(name, learner)) == (composed, learner)


def rebuilt(key: str) -> str | None:
    """What the builders make of what the parsers make of ``key``."""
    if (r := layout.parse_round_key(key)) is not None:
        return layout.round_key(r)
    if (snapshot := layout.parse_snapshot_key(key)) is not None:
        return layout.snapshot_key(*snapshot)
    if (claim := layout.parse_claim_key(key)) is not None:
        return layout.claim_key(*claim)
    if (beat := layout.parse_beat_key(key)) is not None:
        return layout.beat_key(*beat)
    if (blob := layout.parse_blob_key(key)) is not None:
        return key_of(blob)
    if (arrival := parse_arrival_key(key)) is not None:
        return arrival_key(*arrival)
    return None


@given(data=st.data())
def test_a_key_that_parses_is_rebuilt_exactly(data: st.DataObject) -> None:
    key = data.draw(st.sampled_from([key for _, key in KEYS if key != layout.MANIFEST]))
    position = data.draw(st.integers(0, len(key)))
    changed = (
        key[:position]
        + data.draw(st.text(max_size=3))
        + key[position + data.draw(st.integers(0, 3)) :]
    )
    assert rebuilt(changed) in (None, changed)


@pytest.mark.parametrize("run", RUNS)
def test_every_recorded_key_belongs_to_one_parser(run: str) -> None:
    for key in recorded(run, "**/*.*"):
        parsed = [parse(key) for parse in PARSERS if parse(key) is not None]
        assert len(parsed) == (key != layout.MANIFEST), key
        assert key == layout.MANIFEST or rebuilt(key) == key


@pytest.mark.parametrize(
    "key",
    [
        "",
        "/",
        ".DS_Store",
        "rounds/",
        "rounds/notes.txt",
        "rounds/.DS_Store",
        "rounds/1.json",
        "rounds/00000000001.json",
        "rounds/٠٠٠٠٠٠٠٠٠١.json",
        "rounds/000000000\uff11.json",
        "rounds/-000000001.json",
        "rounds/+000000001.json",
        "rounds/0000000001.json\n",
        "rounds/0000000001.json/",
        "rounds/0000000001xjson",
        "x/rounds/0000000001.json",
        "snapshots/0000000001/",
        "snapshots/0000000001/A.json",
        "snapshots/0000000001/a_b.json",
        "snapshots/0000000001/.json",
        f"snapshots/0000000001/{'a' * 65}.json",
        "snapshots/0000000001/a/b.json",
        "snapshots/1/a.json",
        "claims/0000000001/1.json",
        "claims/0000000001/000.json",
        "claims/0000000001/0001.json",
        "claims/0000000001/٠٠١.json",
        "claims/Manifest/001.json",
        f"claims/manifest/{'9' * 5000}.json",
        "leases/a/1.json",
        "leases/A/0000000001.json",
        "leases/0000000001.json",
        f"blobs/init/2/{SHA}.safetensors",
        f"blobs/init/0002/{SHA}.safetensors",
        f"blobs/init/002/{SHA.upper()}.safetensors",
        f"blobs/init/002/{SHA[:-1]}.safetensors",
        f"blobs/init/002/{SHA}.safetensors.gz",
        f"blobs/init/002/{SHA}xsafetensors",
        f"blobs/rounds/0000000003/{SHA}",
        f"blobs/rounds/0000000003/b/{SHA}.safetensors",
        f"blobs/snapshots/0000000003/{SHA}.safetensors",
        "units/",
        "units/a/b",
        "units/..",
        "units/a\nb",
        "barriers/start",
        "barriers//a",
        "barriers/./a",
        "barriers/start/",
        "barriers/start/A",
        "barriers/a/b/c",
        "start/a",
    ],
)
def test_a_foreign_key_parses_to_none(key: str) -> None:
    assert [parse(key) for parse in PARSERS] == [None] * len(PARSERS)


@pytest.mark.parametrize(
    "name", ["", ".", "..", "a/b", "/", "a\0", "\n", "\x7f", "\x85", "\ud800", "n" * 2000]
)
def test_bad_names_are_refused(name: str) -> None:
    with pytest.raises(ValueError):
        unit_key(name)
    with pytest.raises(ValueError):
        arrival_key(name, "a")


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "a\0"])
def test_bad_barrier_names_have_no_prefix_either(name: str) -> None:
    with pytest.raises(ValueError, match="barrier name"):
        arrivals_prefix(name)
    with pytest.raises(TypeError, match="barrier name 7"):
        arrivals_prefix(7)  # type: ignore[arg-type]


@pytest.mark.parametrize("learner", ["", "A", "a_b", "a/b", "ä", "a" * 65, "a\n", "a b", "١"])
def test_bad_ids_are_refused_by_name(learner: str) -> None:
    for build in (
        lambda: node_ids.check_learner_id(learner),
        lambda: layout.snapshot_key(0, learner),
        lambda: layout.beat_key(learner, 0),
        lambda: layout.snapshot_blob_key(0, learner, SHA, RAW_EXT),
        lambda: arrival_key("start", learner),
    ):
        with pytest.raises(ValueError) as caught:
            build()
        assert repr(learner) in str(caught.value)


@pytest.mark.parametrize(
    "build",
    [
        lambda: layout.round_key(-1),
        lambda: layout.round_key(10**10),
        lambda: layout.beat_key("a", 10**10),
        lambda: layout.claim_key(0, 0),
        lambda: layout.claim_key(None, 10**9),
        lambda: layout.init_blob_key(-1, SHA, RAW_EXT),
        lambda: layout.round_blob_key(0, SHA.upper(), RAW_EXT),
        lambda: layout.round_blob_key(0, SHA, ".pt"),
    ],
)
def test_values_that_no_key_can_hold_are_refused(build: Callable[[], str]) -> None:
    with pytest.raises(ValueError):
        build()


@given(left=rounds, right=rounds)
def test_byte_order_of_rounds_is_numeric_order(left: int, right: int) -> None:
    assert (layout.round_key(left) < layout.round_key(right)) == (left < right)
