"""Builds and parses the keys of a run's objects in the mailbox. No other module does.

Keys are relative to the run's prefix. A function that builds a key raises ``ValueError`` for an
argument that cannot be part of one. A function that parses a key returns None for any key that this
module could not have built. Examples are a user's own file, a folder marker, and a key with an
invalid id or the wrong number of digits.

Round and heartbeat numbers have ten digits, so that their keys sort in numeric order. Fragment and
claim numbers are padded to three digits, and grow longer from 1000 on.
"""

import os
import re
import unicodedata
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal, NamedTuple

from gradientmail.exchange.node_ids import NODE_ID, check_learner_id
from gradientmail.mailbox.base import check_key
from gradientmail.upgrade import records as upgrade

MANIFEST = "manifest.json"
ROUNDS = "rounds/"
SNAPSHOTS = "snapshots/"
CLAIMS = "claims/"
LEASES = "leases/"
SWEPT = "leases/_swept/"
"""The prefix of sweep notes, which record the highest garbage-collected heartbeat number.

The prefix cannot clash with a node's, because ids cannot contain ``_``.
"""
STOPS = "leases/_stop/"
"""The prefix of stop requests. Every node sees them when it lists the leases."""
OUT = "leases/_out/"
"""The prefix of the names of nodes that are taken out of the run."""
END = "leases/_end.json"
"""The request to end the run before its length."""
EARLY_STOPS = "leases/_early/"
"""The prefix of the marks that trainers leave when they stop early. Only commands read them."""
DEPARTURES = "departures/"
JOURNAL = "journal/"
EVALUATIONS_ALL = "evaluations/all/"
EVALUATIONS_NEWEST = "evaluations/newest/"
EVALUATIONS_BEST = "evaluations/best/"
BLOBS = "blobs/"
BLOBS_INIT = "blobs/init/"
BLOBS_ROUNDS = "blobs/rounds/"
BLOBS_SNAPSHOTS = "blobs/snapshots/"
BLOBS_STATES = "blobs/states/"
STARTS = "starts/"
SCALE = "starts/scale.json"
MODEL_FILES = "starts/model.zip"
FORK_DRAFT = "starts/fork.json"
CONSTANTS = "starts/constants.bin"
"""The frozen tensors and buffers that a run holds for its nodes."""
JOBS = "starts/jobs/"
SETTINGS = "starts/settings/"
UPLOADS = "starts/uploads/"
WANTED = "starts/uploads/wanted.json"
SEEDS = "seeds/"
CURSORS = "cursors/"
CATALOG = "cursors/catalog/"
MAIN = "main/"
UNITS = "units/"
QUEUE = "queue/"
QUEUE_OPEN = "queue/open/"
QUEUE_DONE = "queue/done/"
BARRIERS = "barriers/"
FOLDERS = (
    ROUNDS,
    SNAPSHOTS,
    CLAIMS,
    LEASES,
    upgrade.GATES,
    DEPARTURES,
    JOURNAL,
    "evaluations/",
    BLOBS,
    STARTS,
    SEEDS,
    CURSORS,
    MAIN,
    UNITS,
    QUEUE,
    BARRIERS,
)
"""Every key of a run but ``MANIFEST`` lies in one of these."""

RAW_EXT = ".safetensors"
"""The extension of an uncompressed payload."""
ZSTD_EXT = ".safetensors.zst"
"""The extension of a shuffled and compressed payload."""

MAX_ROUND = 10**10 - 1
"""The highest round or heartbeat number that a key can hold."""
MAX_COUNT = 10**9 - 1
"""The highest fragment or claim number that a key can hold."""

_SHA256 = re.compile(r"[0-9a-f]{64}")
_TEN_DIGITS = r"([0-9]{10})"
_THREE_DIGITS = r"([0-9]{3}|[1-9][0-9]{3,8})"
_LEARNER = rf"({NODE_ID.pattern})"
_BLOB_NAME = rf"({_SHA256.pattern})(\.safetensors(?:\.zst)?)"

_ROUND = re.compile(rf"rounds/{_TEN_DIGITS}\.json")

_SNAPSHOT = re.compile(rf"snapshots/{_TEN_DIGITS}/{_LEARNER}\.json")
_CLAIM = re.compile(rf"claims/(?:manifest|{_TEN_DIGITS})/{_THREE_DIGITS}\.json")
_BEAT = re.compile(rf"leases/{_LEARNER}/{_TEN_DIGITS}\.json")
_SWEPT = re.compile(rf"leases/_swept/{_TEN_DIGITS}\.json")
_SEED = re.compile(rf"{SEEDS}(0|[1-9][0-9]{{0,18}})/({NODE_ID.pattern})")
_STOP = re.compile(r"leases/_stop/(round|samples)-([0-9]{1,18})\.json")
_OUT = re.compile(rf"{OUT}{_LEARNER}\.json")
_DEPARTURE = re.compile(
    rf"{DEPARTURES}{_TEN_DIGITS}\.{_LEARNER}\.([0-9a-f]{{16}})\.([a-z]{{1,16}})\.json"
)
_ENTRY = re.compile(
    rf"{JOURNAL}[0-9a-f]{{16}}/{_TEN_DIGITS}\.{_TEN_DIGITS}\.{_LEARNER}\.([a-z]{{1,16}})"
    r"(?:\.([0-9a-f]{16}))?\.json"
)
_REVISION = re.compile(rf"{JOBS}[0-9a-f]{{16}}/{_TEN_DIGITS}\.json")
_MAIN = re.compile(rf"{MAIN}[0-9a-f]{{16}}/{_TEN_DIGITS}\.json")
_EVALUATIONS = re.compile(r"evaluations/(all|newest)/[0-9a-f]{32}\.json")
_CURSOR = re.compile(rf"{CURSORS}([0-9a-f]{{32}})/(chain|past)/{_TEN_DIGITS}\.json")
_INIT_BLOB = re.compile(rf"blobs/init/{_THREE_DIGITS}/{_BLOB_NAME}")
_ROUND_BLOB = re.compile(rf"blobs/rounds/{_TEN_DIGITS}/{_BLOB_NAME}")
_SNAPSHOT_BLOB = re.compile(rf"blobs/snapshots/{_TEN_DIGITS}/{_LEARNER}/{_BLOB_NAME}")
_STATE_BLOB = re.compile(rf"blobs/states/{_TEN_DIGITS}/{_BLOB_NAME}")
_READER = rf"({NODE_ID.pattern}(?:_[0-9a-f]+)?)"
_GENERATION = r"(0|[1-9][0-9]{0,8})"
_MARKER = re.compile(rf"queue/open/{_READER}/{_GENERATION}(-free)?/([^/]+)")
_NOTE = re.compile(
    rf"queue/open/_/{_LEARNER}/([^/]+)/{_READER}/(open|idle|left|read)(?:/{_GENERATION}/([^/]+))?"
)
_UNPARSED = re.compile(
    rf"""
    {STARTS}[0-9]{{3}}\.json
    | {STARTS}samples/[0-9a-f]{{32}}\.json
    | ({EARLY_STOPS}|{EVALUATIONS_BEST}){_TEN_DIGITS}\.json
    | {JOBS}[0-9a-f]{{32}}
    | {JOBS}[0-9a-f]{{16}}/marks/[0-9a-z-]+
    | {SETTINGS}[0-9a-f]{{12}}\.json
    | {UPLOADS}{_THREE_DIGITS}
    | {CATALOG}[0-9]{{4}}\.json
    | ({UNITS}|{QUEUE_DONE}|{QUEUE}(claims|starts)/{_GENERATION}/)[^/]+
    """,
    re.VERBOSE,
)
"""Matches the keys that no function here parses."""


# Names


def check_name(name: str, what: str) -> str:
    """Check a user's name for a unit or a barrier, which becomes one part of a key.

    Raises ``ValueError`` if it is empty, ``.`` or ``..``, or has a ``/`` or a control character,
    and ``TypeError`` if it is not a string. ``what`` describes the name in the error message, as in
    "barrier name".
    """
    if not isinstance(name, str):
        raise TypeError(f"{what} {name!r} is not a string")
    if not name:
        raise ValueError(f"{what} must not be empty")
    if name in (".", ".."):
        raise ValueError(f"{what} {name!r} is not a plain name")
    if "/" in name or any(unicodedata.category(char) == "Cc" for char in name):
        raise ValueError(f"{what} {name!r} contains '/' or a control character; leave these out")
    return name


def is_sha256(text: str) -> bool:
    """Whether ``text`` is 64 lowercase hexadecimal digits."""
    return _SHA256.fullmatch(text) is not None


def _ten_digits(number: int, what: str) -> str:
    if not 0 <= number <= MAX_ROUND:
        raise ValueError(f"{what} {number} is not between 0 and {MAX_ROUND}")
    return f"{number:010d}"


def _three_digits(number: int, what: str, first: int) -> str:
    if not first <= number <= MAX_COUNT:
        raise ValueError(f"{what} {number} is not between {first} and {MAX_COUNT}")
    return f"{number:03d}"


def _blob_name(sha256: str, ext: str) -> str:
    if not is_sha256(sha256):
        raise ValueError(f"sha256 {sha256!r} is not 64 lowercase hexadecimal digits")
    if ext not in (RAW_EXT, ZSTD_EXT):
        raise ValueError(f"extension {ext!r} is neither {RAW_EXT!r} nor {ZSTD_EXT!r}")
    return sha256 + ext


def before_round(prefix: str, round_number: int) -> str:
    """A listing's ``after`` that skips all earlier rounds, if ``prefix`` is cut by round."""
    return prefix + _ten_digits(round_number, "round") if round_number > 0 else ""


# Records


def round_key(round_number: int) -> str:
    """The key of the record of round ``round_number``."""
    return f"{ROUNDS}{_ten_digits(round_number, 'round')}.json"


def parse_round_key(key: str) -> int | None:
    """The round in a commit's key."""
    match = _ROUND.fullmatch(key)
    return int(match[1]) if match else None


def snapshot_key(round_number: int, learner: str) -> str:
    """The key of the snapshot record of ``learner`` for round ``round_number``."""
    return f"{SNAPSHOTS}{_ten_digits(round_number, 'round')}/{check_learner_id(learner)}.json"


def parse_snapshot_key(key: str) -> tuple[int, str] | None:
    """The round and the node in a snapshot's key."""
    match = _SNAPSHOT.fullmatch(key)
    return (int(match[1]), match[2]) if match else None


def claim_key(round_number: int | None, attempt: int) -> str:
    """The key of claim ``attempt`` (from 1) on a round; with None, on creating the run."""
    folder = "manifest" if round_number is None else _ten_digits(round_number, "round")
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
    return f"{beats_prefix(learner)}{_ten_digits(number, 'beat')}.json"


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
    return f"{SWEPT}{_ten_digits(number, 'beat')}.json"


def parse_swept_key(key: str) -> int | None:
    """The heartbeat number in the key of a sweep's note."""
    match = _SWEPT.fullmatch(key)
    return int(match[1]) if match else None


def start_key(slot: int) -> str:
    """The key of a description of some node's first batches."""
    return f"{STARTS}{slot:03d}.json"


def seed_key(seed: int, learner: str) -> str:
    """The key by which ``learner`` says that it has taken a checkpoint's ``seed``."""
    return f"{SEEDS}{seed}/{check_learner_id(learner)}"


def parse_seed_key(key: str) -> tuple[int, str] | None:
    """The seed and the node in a seed's key."""
    match = _SEED.fullmatch(key)
    return (int(match[1]), match[2]) if match else None


def catalog_key(slot: int) -> str:
    """The key of an entry in the run's list of data."""
    return f"{CATALOG}{slot:04d}.json"


def cursor_prefix(name: str, kind: str = "chain") -> str:
    """The prefix of the ``"chain"`` of the data set ``name``, or of its ``"past"`` records."""
    return f"{CURSORS}{name}/{kind}/"


def cursor_key(name: str, number: int, kind: str = "chain") -> str:
    """The key of a record in the ``"chain"``, or of a ``"past"`` one from round ``number``."""
    return f"{cursor_prefix(name, kind)}{number:010d}.json"


def parse_cursor_key(key: str) -> tuple[str, str, int] | None:
    """The data set's name, the kind and the number in a cursor's key."""
    match = _CURSOR.fullmatch(key)
    return (match[1], match[2], int(match[3])) if match else None


def stop_key(after: Literal["round", "samples"], number: int) -> str:
    """The key of a request to stop after round ``number``, or after ``number`` samples in all."""
    if not 0 <= number < 10**18:
        raise ValueError(f"{after} {number} is not between 0 and 10**18")
    return f"{STOPS}{after}-{number}.json"


def parse_stop_key(key: str) -> tuple[str, int] | None:
    """The unit (``round`` or ``samples``) and the number in a stop request's key."""
    match = _STOP.fullmatch(key)
    return (match[1], int(match[2])) if match else None


def early_stop_key(next_round: int) -> str:
    """The key that says that a trainer has stopped early before round ``next_round``."""
    return f"{EARLY_STOPS}{_ten_digits(next_round, 'round')}.json"


def out_key(learner: str) -> str:
    """The key that takes ``learner`` out of the run, for as long as it exists."""
    return f"{OUT}{check_learner_id(learner)}.json"


def out_among(keys: Iterable[str]) -> frozenset[str]:
    """The nodes that ``keys`` take out of the run."""
    return frozenset(match[1] for match in map(_OUT.fullmatch, keys) if match)


class DepartureKey(NamedTuple):
    """The parts of the key of a departure record, which says why a node has left the run."""

    round: int
    learner: str
    token: str
    reason: str


def departure_key(name: DepartureKey) -> str:
    """The key of a node's departure."""
    number = _ten_digits(name.round, "round")
    return f"{DEPARTURES}{number}.{check_learner_id(name.learner)}.{name.token}.{name.reason}.json"


def parse_departure_key(key: str) -> DepartureKey | None:
    """The parts of a departure's key."""
    match = _DEPARTURE.fullmatch(key)
    return DepartureKey(int(match[1]), match[2], match[3], match[4]) if match else None


class JournalKey(NamedTuple):
    """The parts of the key of a journal entry. ``node_histories.py`` explains the kinds."""

    round: int
    number: int
    learner: str
    kind: str
    token: str = ""


def journal_prefix(run_id: str) -> str:
    """The prefix of a run's journal."""
    return f"{JOURNAL}{run_id}/"


def journal_key(run_id: str, entry: JournalKey) -> str:
    """The key of an entry in a run's journal."""
    numbers = _ten_digits(entry.round, "round"), _ten_digits(entry.number, "number")
    parts = (*numbers, check_learner_id(entry.learner), entry.kind, entry.token, "json")
    return journal_prefix(run_id) + ".".join(filter(None, parts))


def parse_journal_key(key: str) -> JournalKey | None:
    """The parts of a journal entry's key."""
    match = _ENTRY.fullmatch(key)
    return match and JournalKey(int(match[1]), int(match[2]), match[3], match[4], match[5] or "")


def job_prefix(run_id: str) -> str:
    """The prefix of the revisions of a job's description."""
    return f"{JOBS}{run_id}/"


def job_key(run_id: str, revision: int) -> str:
    """The key of one revision of a job's description."""
    return f"{job_prefix(run_id)}{_ten_digits(revision, 'revision')}.json"


def job_mark_key(run_id: str, mark: str) -> str:
    """The key of an empty object that records a fact about a job."""
    return f"{job_prefix(run_id)}marks/{mark}"


def parse_job_key(key: str) -> int | None:
    """The number of a revision of a job's description."""
    match = _REVISION.fullmatch(key)
    return match and int(match[1])


def main_prefix(run_id: str) -> str:
    """The prefix of the terms of a run's main node."""
    return f"{MAIN}{run_id}/"


def main_key(run_id: str, term: int) -> str:
    """The key that names the run's main node in one term."""
    return f"{main_prefix(run_id)}{_ten_digits(term, 'term')}.json"


def parse_main_key(key: str) -> int | None:
    """The number of a main node's term."""
    match = _MAIN.fullmatch(key)
    return match and int(match[1])


def new_evaluations_key(prefix: str) -> str:
    """A random key under ``EVALUATIONS_ALL`` or ``EVALUATIONS_NEWEST``."""
    return f"{prefix}{os.urandom(16).hex()}.json"


def best_key(next_round: int) -> str:
    """The key of the best state that a trainer has ended with before round ``next_round``."""
    return f"{EVALUATIONS_BEST}{_ten_digits(next_round, 'round')}.json"


def is_evaluations_key(key: str) -> bool:
    """Whether ``new_evaluations_key`` could have made ``key``."""
    return _EVALUATIONS.fullmatch(key) is not None


# Payloads


@dataclass(frozen=True, slots=True)
class BlobKey:
    """The parts of a payload's key."""

    kind: Literal["init", "round", "snapshot", "state"]
    index: int
    """The fragment of an ``init`` payload, the number of a ``state``, the round of the others."""
    learner: str | None
    """The author of a ``snapshot`` payload; None for the other kinds."""
    sha256: str
    ext: str


def blobs_round_prefix(round_number: int) -> str:
    """The prefix of the theta, outer and update payloads of round ``round_number``."""
    return f"{BLOBS_ROUNDS}{_ten_digits(round_number, 'round')}/"


def init_blob_key(fragment: int, sha256: str, ext: str) -> str:
    """The key of a fragment's initial parameters. ``sha256`` hashes the stored bytes."""
    return f"{BLOBS_INIT}{_three_digits(fragment, 'fragment', first=0)}/{_blob_name(sha256, ext)}"


def round_blob_key(round_number: int, sha256: str, ext: str) -> str:
    """The key of a payload of a round's commit. ``sha256`` hashes the stored bytes."""
    return blobs_round_prefix(round_number) + _blob_name(sha256, ext)


def snapshot_blob_key(round_number: int, learner: str, sha256: str, ext: str) -> str:
    """The key of ``learner``'s pseudo-gradient for a round. ``sha256`` hashes the stored bytes."""
    folder = f"{BLOBS_SNAPSHOTS}{_ten_digits(round_number, 'round')}/{check_learner_id(learner)}/"
    return folder + _blob_name(sha256, ext)


def state_blob_key(number: int, sha256: str, ext: str) -> str:
    """The key of a copy of the model's state that is, or may become, version ``number``."""
    return f"{BLOBS_STATES}{_ten_digits(number, 'state')}/{_blob_name(sha256, ext)}"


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
    if match := _STATE_BLOB.fullmatch(key):
        number, sha256, ext = match.groups()
        return BlobKey("state", int(number), learner=None, sha256=sha256, ext=ext)
    return None


# Patterns


def unit_name(unit: str) -> str:
    """The id of a shared queue's unit as it stands in keys: normalized to NFC."""
    return unicodedata.normalize("NFC", check_name(unit, "unit id"))


def unit_key(unit: str, generation: int = 0) -> str:
    """The key of a claim on a unit. Each time that it is given out again is a new generation."""
    folder = f"{QUEUE}claims/{generation}/" if generation else UNITS
    return check_key(folder + unit_name(unit))


def done_key(unit: str) -> str:
    """The key that marks a unit as finished."""
    return check_key(QUEUE_DONE + unit_name(unit))


@dataclass(frozen=True, slots=True)
class Marker:
    """The parts of a key that says that a shared queue's work unit may be claimed and unfinished.

    ``holder`` is the reader that may own it. ``generation`` grows each time that the unit is handed
    out again.
    """

    holder: str
    """A reader: a node id, ``_`` and random digits."""
    generation: int
    unit: str

    @property
    def learner(self) -> str:
        """The id under which the holder claims."""
        return self.holder.partition("_")[0]


def marker_key(marker: Marker, *, free: bool = False) -> str:
    """The key of a marker, or of the second one by which its holder gives the unit up."""
    suffix = "-free" if free else ""
    folder = f"{marker.holder}/{marker.generation}{suffix}/"
    return check_key(QUEUE_OPEN + folder + unit_name(marker.unit))


def parse_marker_key(key: str) -> tuple[Marker, bool] | None:
    """The marker in a key, and whether the key gives its unit up."""
    match = _MARKER.fullmatch(unicodedata.normalize("NFC", key))
    if match is None:
        return None
    holder, generation, free, unit = match.groups()
    return Marker(holder, int(generation), unit), free is not None


def unit_start_key(marker: Marker) -> str:
    """The key that decides whether a generation of a unit is worked on, or withdrawn."""
    return check_key(f"{QUEUE}starts/{marker.generation}/{unit_name(marker.unit)}")


@dataclass(frozen=True, slots=True)
class Note:
    """The parts of a key that links a shared queue's ``reader`` to the ``node`` that it supplies.

    ``token`` is that of the node's lease. If the lease expires, the reader's unfinished work units
    are handed out again.
    """

    node: str
    token: str
    reader: str
    state: str
    """The reader is ``open``, is ``idle`` at its end, has ``left``, or has ``read`` a unit."""
    marker: Marker | None = None
    """The unit that was read."""


def notes_prefix(node: str, token: str) -> str:
    """The prefix of the notes of one session's readers."""
    return f"{QUEUE_OPEN}_/{check_learner_id(node)}/{token}/"


def note_key(note: Note) -> str:
    """The key of a note."""
    unit = "" if note.marker is None else f"/{note.marker.generation}/{note.marker.unit}"
    return check_key(f"{notes_prefix(note.node, note.token)}{note.reader}/{note.state}{unit}")


def parse_note_key(key: str) -> Note | None:
    """The note in a key."""
    match = _NOTE.fullmatch(unicodedata.normalize("NFC", key))
    if match is None:
        return None
    node, token, reader, state, generation, unit = match.groups()
    marker = Marker(reader, int(generation), unit) if generation else None
    return Note(node, token, reader, state, marker)


def arrivals_prefix(name: str) -> str:
    """The prefix of all arrivals at the barrier ``name``."""
    return f"{BARRIERS}{unicodedata.normalize('NFC', check_name(name, 'barrier name'))}/"


def arrival_key(name: str, learner: str) -> str:
    """The key that marks the arrival of ``learner`` at the barrier ``name``."""
    return check_key(arrivals_prefix(name) + check_learner_id(learner))


def parse_arrival_key(key: str) -> tuple[str, str] | None:
    """The barrier's name and the node in an arrival's key."""
    name, _, learner = key.removeprefix(BARRIERS).partition("/")
    try:
        is_arrival = arrival_key(name, learner) == unicodedata.normalize("NFC", key)
    except ValueError:
        return None
    return (name, learner) if is_arrival else None


def newest_commit(keys: Iterable[str]) -> int:
    """The last round with a commit's payload among ``keys``, or −1. All earlier ones closed."""
    blobs = filter(None, map(parse_blob_key, keys))
    return max((blob.index for blob in blobs if blob.kind == "round"), default=-1)


def is_run_key(key: str) -> bool:
    """Whether a node or a command could have written ``key``."""
    parsers = (
        parse_round_key,
        parse_blob_key,
        parse_snapshot_key,
        parse_claim_key,
        parse_beat_key,
        parse_swept_key,
        parse_stop_key,
        parse_departure_key,
        parse_journal_key,
        parse_job_key,
        parse_main_key,
        parse_seed_key,
        parse_cursor_key,
        parse_marker_key,
        parse_note_key,
        parse_arrival_key,
        _OUT.fullmatch,
        _EVALUATIONS.fullmatch,
        _UNPARSED.fullmatch,
    )
    fixed = (MANIFEST, END, SCALE, MODEL_FILES, CONSTANTS, FORK_DRAFT, WANTED)
    is_fixed = key in fixed or upgrade.is_gate(key)
    return is_fixed or any(parse(key) is not None for parse in parsers)
