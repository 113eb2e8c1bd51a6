"""Builds and parses the keys of the published design's objects. A feature has its own ``keys.py``.

Keys are relative to the run's prefix. A function that builds a key raises ``ValueError`` for an
argument that cannot be part of one. A function that parses a key returns None for any key that this
module could not have built. Examples are a user's own file, a folder marker, and a key with an
invalid id or the wrong number of digits.

Round and heartbeat numbers have ten digits, so that their keys sort in numeric order. Fragment and
claim numbers are padded to three digits, and grow longer from 1000 on.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

from gradientmail.core.exchange.node_ids import NODE_ID, check_learner_id

MANIFEST = "manifest.json"
ROUNDS = "rounds/"
SNAPSHOTS = "snapshots/"
CLAIMS = "claims/"
LEASES = "leases/"
SWEPT = "leases/_swept/"
"""The prefix of cleanup notes, which record the highest garbage-collected heartbeat number.

The prefix cannot clash with a node's, because ids cannot contain ``_``.
"""
BLOBS = "blobs/"
BLOBS_INIT = "blobs/init/"
BLOBS_ROUNDS = "blobs/rounds/"
BLOBS_SNAPSHOTS = "blobs/snapshots/"

RAW_EXT = ".safetensors"
"""The extension of an uncompressed payload."""
ZSTD_EXT = ".safetensors.zst"
"""The extension of a shuffled and compressed payload."""

MAX_ROUND = 10**10 - 1
"""The highest round or heartbeat number that a key can hold."""
MAX_COUNT = 10**9 - 1
"""The highest fragment or claim number that a key can hold."""

_SHA256 = re.compile(r"[0-9a-f]{64}")
TEN_DIGITS = r"([0-9]{10})"
THREE_DIGITS = r"([0-9]{3}|[1-9][0-9]{3,8})"
LEARNER = rf"({NODE_ID.pattern})"
BLOB_NAME = rf"({_SHA256.pattern})(\.safetensors(?:\.zst)?)"

_ROUND = re.compile(rf"rounds/{TEN_DIGITS}\.json")

_SNAPSHOT = re.compile(rf"snapshots/{TEN_DIGITS}/{LEARNER}\.json")
_CLAIM = re.compile(rf"claims/(?:manifest|{TEN_DIGITS})/{THREE_DIGITS}\.json")
_BEAT = re.compile(rf"leases/{LEARNER}/{TEN_DIGITS}\.json")
_SWEPT = re.compile(rf"leases/_swept/{TEN_DIGITS}\.json")
_INIT_BLOB = re.compile(rf"blobs/init/{THREE_DIGITS}/{BLOB_NAME}")
_ROUND_BLOB = re.compile(rf"blobs/rounds/{TEN_DIGITS}/{BLOB_NAME}")
_SNAPSHOT_BLOB = re.compile(rf"blobs/snapshots/{TEN_DIGITS}/{LEARNER}/{BLOB_NAME}")


# Names


def is_sha256(text: str) -> bool:
    """Whether ``text`` is 64 lowercase hexadecimal digits."""
    return _SHA256.fullmatch(text) is not None


def ten_digits(number: int, what: str) -> str:
    """Pad the number of a round or a heartbeat. ``what`` names it in the ``ValueError``."""
    if not 0 <= number <= MAX_ROUND:
        raise ValueError(f"{what} {number} is not between 0 and {MAX_ROUND}")
    return f"{number:010d}"


def _three_digits(number: int, what: str, first: int) -> str:
    if not first <= number <= MAX_COUNT:
        raise ValueError(f"{what} {number} is not between {first} and {MAX_COUNT}")
    return f"{number:03d}"


def blob_name(sha256: str, ext: str) -> str:
    """Return the file name in a payload's key: its hash and its extension."""
    if not is_sha256(sha256):
        raise ValueError(f"sha256 {sha256!r} is not 64 lowercase hexadecimal digits")
    if ext not in (RAW_EXT, ZSTD_EXT):
        raise ValueError(f"extension {ext!r} is neither {RAW_EXT!r} nor {ZSTD_EXT!r}")
    return sha256 + ext


def before_round(prefix: str, round_number: int) -> str:
    """Return a listing's ``after`` that skips earlier rounds, for keys of ``prefix`` + a round."""
    return prefix + ten_digits(round_number, "round") if round_number > 0 else ""


# Records


def round_key(round_number: int) -> str:
    """The key of the record of round ``round_number``."""
    return f"{ROUNDS}{ten_digits(round_number, 'round')}.json"


def parse_round_key(key: str) -> int | None:
    """The round in a commit's key."""
    match = _ROUND.fullmatch(key)
    return int(match[1]) if match else None


def snapshot_key(round_number: int, learner: str) -> str:
    """The key of the snapshot record of ``learner`` for round ``round_number``."""
    return f"{SNAPSHOTS}{ten_digits(round_number, 'round')}/{check_learner_id(learner)}.json"


def parse_snapshot_key(key: str) -> tuple[int, str] | None:
    """The round and the node in a snapshot's key."""
    match = _SNAPSHOT.fullmatch(key)
    return (int(match[1]), match[2]) if match else None


def claim_key(round_number: int | None, attempt: int) -> str:
    """The key of claim ``attempt`` (from 1) on a round; with None, on creating the run."""
    folder = "manifest" if round_number is None else ten_digits(round_number, "round")
    return f"{CLAIMS}{folder}/{_three_digits(attempt, 'claim', first=1)}.json"


def parse_claim_key(key: str) -> tuple[int | None, int] | None:
    """The round and the number in a claim's key. The round is None in a claim to create the run."""
    match = _CLAIM.fullmatch(key)
    if match is None or int(match[2]) == 0:
        return None
    return (None if match[1] is None else int(match[1]), int(match[2]))


def beats_prefix(learner: str) -> str:
    """The prefix of all heartbeats of ``learner``."""
    return f"{LEASES}{check_learner_id(learner)}/"


def beat_key(learner: str, number: int) -> str:
    """The key of heartbeat ``number`` (from 0) of the lease of ``learner``."""
    return f"{beats_prefix(learner)}{ten_digits(number, 'beat')}.json"


@lru_cache(maxsize=2**14)
def parse_beat_key(key: str) -> tuple[str, int] | None:
    """The node and the number in a heartbeat's key. Cached: each heartbeat is listed many times."""
    match = _BEAT.fullmatch(key)
    return (match[1], int(match[2])) if match else None


def beats_among(keys: Iterable[str]) -> Iterator[tuple[str, int]]:
    """Node and number of every heartbeat among ``keys``."""
    return (beat for beat in map(parse_beat_key, keys) if beat is not None)


def swept_key(number: int) -> str:
    """The key of a note that heartbeats up to ``number`` may have been garbage-collected."""
    return f"{SWEPT}{ten_digits(number, 'beat')}.json"


def parse_swept_key(key: str) -> int | None:
    """The heartbeat number in the key of a cleanup's note."""
    match = _SWEPT.fullmatch(key)
    return int(match[1]) if match else None


# Payloads


@dataclass(frozen=True, slots=True)
class BlobKey:
    """The parts of a payload's key."""

    kind: Literal["init", "round", "snapshot"]
    index: int
    """The fragment of an ``init`` payload, and the round of the others."""
    learner: str | None
    """The author of a ``snapshot`` payload; None for the other kinds."""
    sha256: str
    ext: str


def blobs_round_prefix(round_number: int) -> str:
    """The prefix of the theta, outer and update payloads of round ``round_number``."""
    return f"{BLOBS_ROUNDS}{ten_digits(round_number, 'round')}/"


def init_blob_key(fragment: int, sha256: str, ext: str) -> str:
    """The key of a fragment's initial parameters. ``sha256`` hashes the stored bytes."""
    return f"{BLOBS_INIT}{_three_digits(fragment, 'fragment', first=0)}/{blob_name(sha256, ext)}"


def round_blob_key(round_number: int, sha256: str, ext: str) -> str:
    """The key of a payload of a round's commit. ``sha256`` hashes the stored bytes."""
    return blobs_round_prefix(round_number) + blob_name(sha256, ext)


def snapshot_blob_key(round_number: int, learner: str, sha256: str, ext: str) -> str:
    """The key of ``learner``'s pseudo-gradient for a round. ``sha256`` hashes the stored bytes."""
    folder = f"{BLOBS_SNAPSHOTS}{ten_digits(round_number, 'round')}/{check_learner_id(learner)}/"
    return folder + blob_name(sha256, ext)


def parse_blob_key(key: str) -> BlobKey | None:
    """The parts of a payload's key."""
    if match := _INIT_BLOB.fullmatch(key):
        fragment, sha256, ext = match.groups()
        return BlobKey("init", int(fragment), learner=None, sha256=sha256, ext=ext)
    if match := _ROUND_BLOB.fullmatch(key):
        round_number, sha256, ext = match.groups()
        return BlobKey("round", int(round_number), learner=None, sha256=sha256, ext=ext)
    if match := _SNAPSHOT_BLOB.fullmatch(key):
        round_number, learner, sha256, ext = match.groups()
        return BlobKey("snapshot", int(round_number), learner, sha256, ext)
    return None


def newest_commit(keys: Iterable[str]) -> int:
    """The last round with a commit's payload among ``keys``, or −1. Earlier ones are committed."""
    blobs = filter(None, map(parse_blob_key, keys))
    return max((blob.index for blob in blobs if blob.kind == "round"), default=-1)


def is_key(key: str) -> bool:
    """Whether ``key`` names an object of the published design, rather than a feature's."""
    parsers = (
        parse_round_key,
        parse_blob_key,
        parse_snapshot_key,
        parse_claim_key,
        parse_beat_key,
        parse_swept_key,
    )
    return key == MANIFEST or any(parse(key) is not None for parse in parsers)
