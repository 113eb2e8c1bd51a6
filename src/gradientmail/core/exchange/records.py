"""The records (JSON objects) of a run as frozen dataclasses, and their canonical bytes.

Each field has the same name as in the wire format, and is annotated with the reader that checks it.
A field with a default is optional: it is left out if it has that value. A feature adds such fields
in a subclass, in its ``fields.py``, and ``node/records.py`` combines those subclasses.
The wire format calls a node ``learner``, and samples ``tokens``.

A constructor raises ``ValueError`` if its fields contradict each other, so that no node writes
what another would refuse. Checks that need more than the record itself, such as whether its
payloads exist, are left to the caller.
"""

import hashlib
from collections.abc import Buffer, Mapping
from dataclasses import dataclass, field, fields
from functools import cache
from typing import Annotated, Any, Self, cast, override

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.fields import (
    INT_LIMIT,
    annotated,
    any_text,
    boolean,
    canonical,
    free_object,
    instance,
    integer,
    number,
    optional,
    or_default,
    pair,
    parse,
    sequence,
    signed_number,
    strictly_increasing,
    text,
    wall_time,
)
from gradientmail.core.exchange.layout import BlobKey, is_sha256
from gradientmail.core.exchange.node_ids import is_learner_id
from gradientmail.errors import ProtocolError
from gradientmail.utils.schema import PARAMETER_DTYPES, Schema, TensorSpec

MANIFEST_LIMIT = 2**25
"""A manifest may have this many bytes: enough for 200,000 tensors with long names."""
ROUND_LIMIT = 2**22
"""A round record may have this many bytes: enough for 25,000 participants."""
SMALL_LIMIT = 2**16
"""A snapshot record, a claim or a heartbeat may have this many bytes."""
MAX_DIMENSIONS = 64

type Fields = Mapping[str, Any]
"""Values for the fields that a feature has added to a record, by name."""


learner_id = text(is_learner_id, "a learner id (a-z, 0-9 and '-', 64 at most)")
printable = text(str.isprintable, "a reason")
nonempty_text = text(lambda token: token != "", "a string")
_reader_of = cache(annotated)

LearnerId = Annotated[str, learner_id]
_Sha256 = Annotated[str, text(is_sha256, "64 lowercase hexadecimal digits")]
Count = Annotated[int, integer()]
_AnyInteger = Annotated[int, integer(-INT_LIMIT)]  # the aggregator rejects bad ones, with a reason
_Round = Annotated[int, integer(0, layout.MAX_ROUND)]
_Seconds = Annotated[float | None, optional(number)]
WallTime = Annotated[float | None, or_default(wall_time, None)]
_RunId = Annotated[str, or_default(any_text, "")]


class Record:
    """The base class of records, which converts them to and from their JSON in the mailbox."""

    most_bytes = SMALL_LIMIT
    """``from_bytes`` refuses a record that has more bytes than this."""

    def to_bytes(self) -> bytes:
        """Encode the record as canonical JSON, so that equal records have equal bytes."""
        return canonical(self)

    @classmethod
    def from_bytes(cls, data: Buffer) -> Self:
        """Decode untrusted bytes. Raises only ``ProtocolError``, which names what is wrong."""
        kind = next(base for base in cls.__mro__ if Record in base.__bases__)
        what = kind.__name__.removesuffix("Record").lower()
        return cls.from_members(parse(data, what, cls.most_bytes), what)

    @classmethod
    def from_members(cls, members: object, what: str) -> Self:
        """Check a decoded JSON object, which errors call ``what``."""
        return _reader_of(cls)(members, what)

    @classmethod
    def of(cls, record: "Record") -> Self:
        """Return ``record`` as this subclass, whose fields it must have been read with."""
        return cast("Self", record)

    @classmethod
    def of_optional(cls, record: "Record | None") -> Self | None:
        """Like ``of``, but pass None through."""
        return None if record is None else cls.of(record)


# Payload references


@dataclass(frozen=True)
class Ref:
    """A reference to a payload: its key, and the sha256 and size of its stored bytes."""

    key: Annotated[str, any_text]
    sha256: _Sha256
    size: Count

    def __post_init__(self) -> None:
        """Refuse a key that does not end with the payload's hash."""
        if not self.key.endswith(
            (f"/{self.sha256}{layout.RAW_EXT}", f"/{self.sha256}{layout.ZSTD_EXT}")
        ):
            raise ValueError(
                f"{self.key[:200]!r} is not the key of a payload, "
                f"or has another sha256 than {self.sha256}"
            )

    @property
    def blob(self) -> BlobKey:
        """The parts of the key; ``blob.ext`` says how the payload is stored."""
        blob = layout.parse_blob_key(self.key)
        if blob is None:
            raise ValueError(f"{self.key[:200]!r} is not the key of a payload")
        return blob


def _check_place(ref: Ref, kind: str, index: int, learner: str | None = None) -> None:
    blob = ref.blob
    if (blob.kind, blob.index, blob.learner) != (kind, index, learner):
        whose = f" of {learner}" if learner else ""
        raise ValueError(f"{ref.key} is not a payload under {kind} {index}{whose}")


_Ref = Annotated[Ref, annotated(Ref)]


# The run


def _is_name(name: str) -> bool:
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return name != "__metadata__"


tensor_name = text(_is_name, "a name that a payload can hold")
_dtype = text(lambda dtype: dtype in PARAMETER_DTYPES, f"one of {PARAMETER_DTYPES}")
_shape = sequence(integer(), MAX_DIMENSIONS)
_spec = instance(TensorSpec, {"name": tensor_name, "dtype": _dtype, "shape": _shape})


@dataclass(frozen=True)
class Manifest(Record):
    """The record that defines a run: its tensors, fragments, options and initial weights."""

    most_bytes = MANIFEST_LIMIT
    schema: Annotated[Schema, sequence(_spec)]
    """The tensors in the payloads."""
    plan: Annotated[tuple[tuple[str, ...], ...], sequence(sequence(tensor_name))]
    """The names of each fragment's tensors."""
    algorithm: Annotated[Mapping[str, Any], free_object]
    """The options as JSON."""
    init: Annotated[tuple[Ref, ...], sequence(annotated(Ref))]
    """The initial parameters (Θ⁰) of each fragment."""
    created_by: LearnerId
    created_at: WallTime = None
    """Seconds since 1970 by the creator's clock."""

    def __post_init__(self) -> None:
        """Refuse a schema, plan and payloads that do not belong together."""
        names = [spec.name for spec in self.schema]
        if not names:
            raise ValueError("schema is empty")
        if not strictly_increasing(names):
            raise ValueError("schema is not sorted by name, or has a name twice")
        if sum(spec.nbytes for spec in self.schema) >= INT_LIMIT:
            raise ValueError("schema describes more bytes than any machine can hold")
        for index, fragment in enumerate(self.plan):
            if not fragment or not strictly_increasing(fragment):
                raise ValueError(f"plan[{index}] is empty, not sorted, or has a name twice")
        if sorted(name for fragment in self.plan for name in fragment) != names:
            raise ValueError("plan does not hold every name of schema exactly once")
        if len(self.init) != len(self.plan):
            raise ValueError(f"{len(self.plan)} fragments, but {len(self.init)} init payloads")
        for index, ref in enumerate(self.init):
            _check_place(ref, "init", index)

    @property
    def run_id(self) -> str:
        """Tells this run from one that was in the mailbox before it, or is created after it."""
        origin = [self.created_by, self.created_at, [ref.key for ref in self.init]]
        return hashlib.sha256(canonical(origin)).hexdigest()[:16]


@dataclass(frozen=True)
class Claim(Record):
    """The record that elects a node as the aggregator of a round, or as the creator of the run."""

    learner: LearnerId


BEAT_SECONDS = 60.0
"""The interval between a node's heartbeats in seconds, if they do not name it."""


@dataclass(frozen=True)
class Beat(Record):
    """A heartbeat: the record by which a node renews its lease.

    ``token`` distinguishes processes that have the same node id. The published implementation
    writes no token.
    """

    token: Annotated[str | None, optional(nonempty_text)] = None
    after: Annotated[tuple[str, ...] | None, optional(sequence(nonempty_text))] = None
    """The tokens of older processes with this id, newest first.

    None if the published implementation wrote the heartbeat.
    """
    at: WallTime = None
    """Seconds since 1970 by the node's clock, for ``gradientmail status``."""
    every: WallTime = None
    """Seconds until the next heartbeat; None if unknown."""
    since: WallTime = None
    """When this process joined, for ``gradientmail status``; None if unknown."""
    processes: Annotated[tuple[str, ...] | None, or_default(sequence(nonempty_text), None)] = None
    """Identifies each of the node's processes, so that their child processes find the node."""
    timeout: WallTime = None
    """The node's ``lease_timeout``, for a queue in a child process."""

    @override
    def to_bytes(self) -> bytes:
        """Canonical JSON without the fields that are None."""
        members = {each.name: getattr(self, each.name) for each in fields(self)}
        return canonical({name: value for name, value in members.items() if value is not None})


# Rounds


@dataclass(frozen=True)
class SnapshotRecord(Record):
    """The record of a node's snapshot for a round: its pseudo-gradient's payload and counts.

    The aggregator rejects one with 0 steps or 0 samples (``tokens``).
    """

    learner: LearnerId
    round: _Round
    local_step: Count
    steps: _AnyInteger
    """The number of optimizer steps that the pseudo-gradient covers, including any carried over."""
    tokens: _AnyInteger
    """The number of samples in the steps that the pseudo-gradient covers."""
    base_version: _AnyInteger
    """Committed version of the fragment that the pseudo-gradient starts from."""
    rounds_seen: Annotated[int, integer(-1, layout.MAX_ROUND)]
    """The newest round whose commit the node had loaded; −1 for none."""
    step_seconds: _Seconds
    """Mean seconds per optimizer step; None if the node has not measured one."""
    schema_digest: Annotated[str, any_text]
    final: Annotated[bool, boolean]
    """Whether the node sent it ahead of schedule, because no more steps follow."""
    payload: _Ref
    run: _RunId = ""
    """The manifest's ``run_id``; empty if the published implementation wrote the record."""

    def __post_init__(self) -> None:
        """Refuse a payload of another round or node."""
        _check_place(self.payload, "snapshot", self.round, self.learner)

    @property
    def key(self) -> str:
        """The key under which this record is stored."""
        return layout.snapshot_key(self.round, self.learner)


@dataclass(frozen=True)
class Participant(Record):
    """One node's contribution to a commit, as the round's record lists it.

    ``weight`` is its weight in the merge.
    """

    learner: LearnerId
    local_step: Count
    steps: Count
    tokens: Count
    weight: Annotated[float, number]
    final: Annotated[bool, boolean] = field(default=False, kw_only=True)
    """Whether the node's snapshot was ``final``: no more steps followed it."""

    @property
    def merged_share(self) -> float:
        """How much of the pseudo-gradient the commit holds. An ``UpdateRule`` may scale it down."""
        return 1.0

    @property
    def merged_steps(self) -> int:
        """The node's ``steps``, or 0 if the merge gave its pseudo-gradient no share."""
        return self.steps if self.merged_share else 0


@dataclass(frozen=True)
class Update:
    """The quantized difference between a fragment's new global weights and its previous ones."""

    payload: _Ref
    theta_digest: _Sha256
    """The sha256 of the parameters' uncompressed payload after the update is applied."""


@dataclass(frozen=True)
class Estimates:
    """The aggregator's estimates of how many seconds steps and rounds take; None while unknown."""

    step: _Seconds
    """The duration of one optimizer step."""
    quorum: Annotated[float | None, optional(number)]
    """The time from the start of a round until it has its quorum."""
    sync: _Seconds
    """The time from closing a round until its commit is stored."""


@dataclass(frozen=True)
class RoundRecord(Record):
    """The record that commits a round: it lists the merged snapshots and the resulting payloads.

    It is created once, and never deleted.
    """

    most_bytes = ROUND_LIMIT
    round: _Round
    step: Count
    """Global step at which the round was due."""
    fragment: Count
    version: Annotated[int, integer(1)]
    """The version of the fragment that this commit makes, counted from 1."""
    participants: Annotated[tuple[Participant, ...], sequence(annotated(Participant))]
    rejected: Annotated[tuple[tuple[str, str], ...], sequence(pair(learner_id, printable))]
    """The node and the reason for each rejected snapshot."""
    cosine: Annotated[float | None, optional(signed_number)]
    """Mean cosine between pairs of pseudo-gradients; None with fewer than two pseudo-gradients."""
    theta: _Ref
    outer: _Ref
    update: Annotated[Update | None, optional(annotated(Update))]
    quorum_seconds: Annotated[float, number]
    grace_seconds: Annotated[float, number]
    estimates: Annotated[Estimates, annotated(Estimates)]
    run: _RunId = ""
    """The manifest's ``run_id``; empty if the published implementation wrote the record."""
    without_momentum: Annotated[bool, boolean] = False
    """Whether the outer state was lost, so that this step began from the parameters alone."""

    def __post_init__(self) -> None:
        """Refuse lists that are not sorted, and payloads of another round."""
        if not strictly_increasing(part.learner for part in self.participants):
            raise ValueError("participants are not sorted by learner, or one is there twice")
        if not strictly_increasing(self.rejected):
            raise ValueError("rejected is not sorted, or an entry is there twice")
        for ref in self.payloads:
            _check_place(ref, "round", self.round)

    def part_of(self, learner: str) -> Participant | None:
        """Return the node's entry in ``participants``; None if the round has not merged it."""
        return next((part for part in self.participants if part.learner == learner), None)

    @property
    def payloads(self) -> tuple[Ref, ...]:
        """The parameters, the outer state and any update, which may be the only one stored."""
        update = () if self.update is None else (self.update.payload,)
        return (self.theta, self.outer, *update)

    @property
    def key(self) -> str:
        """The key under which this record is stored."""
        return layout.round_key(self.round)

    @property
    def loss(self) -> float | None:
        """The nodes' mean loss, for the event ``RoundSeen``. The published record has none."""
        return None

    def refusal(self) -> ProtocolError | None:
        """Return the error to raise if this release cannot continue the run from this record."""
        return None


def expect_key[R: SnapshotRecord | RoundRecord](record: R, key: str) -> R:
    """Return ``record`` if it belongs under ``key``, else ``ProtocolError``."""
    if record.key != key:
        raise ProtocolError(f"{key} holds the record of {record.key}; it is ignored")
    return record


def expect_place(record: RoundRecord, number: int, fragments: int) -> None:
    """Raise ``ProtocolError`` unless ``record`` is round ``number`` of so many ``fragments``."""
    expected = number, number % fragments, number // fragments + 1
    if (record.round, record.fragment, record.version) != expected:
        raise ProtocolError(
            f"{layout.round_key(number)} holds round {record.round}, fragment "
            f"{record.fragment}, version {record.version}; expected {expected}"
        )
