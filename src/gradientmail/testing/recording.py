"""A store that checks every write and delete against the protocol.

It checks all invariants of ``gradientmail.verification`` at each commit, while the deltas still
exist. It also checks two things that cannot be seen in the mailbox afterward: that writes come in
the right order, and that nothing is deleted while a node may need it.
"""

import hashlib
import math
from collections.abc import Awaitable, Buffer, Callable, Iterable, Mapping
from types import MappingProxyType
from typing import override

from gradientmail.backend.base import Backend
from gradientmail.clock import at_once
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.exchange import compression, layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.layout import BlobKey
from gradientmail.exchange.payload import sha256_hex
from gradientmail.exchange.records import Manifest, Ref, RoundRecord, SnapshotRecord
from gradientmail.exchange.sealing import Payload
from gradientmail.learner.handoff import Outgoing
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.run import Run, read_run
from gradientmail.syncer.closing.collecting import judge
from gradientmail.syncer.closing.outer_state import Held
from gradientmail.syncer.retention import Retention
from gradientmail.testing.recomputing import buffer_faults, delta_fault, expected_delta
from gradientmail.verification import INVARIANTS, Violation
from gradientmail.verification.commits import Commits
from gradientmail.verification.reading import memory, reading_exchange
from gradientmail.verification.structure import (
    MOST_BEATS,
    leftover_violations,
    record_violations,
)

WITNESSED: Mapping[str, str] = MappingProxyType(
    dict(INVARIANTS)
    | {
        "order": "a record is written after its payloads, and a claim after the previous commit",
        "deletes": "nothing is deleted that a node may still need",
        "deltas": "a delta is the anchor minus the parameters at the snapshot, rounded once; "
        "without mixing, it is no larger than its steps allow",
        "buffers": "an averaged buffer moves by the weighted mean of its learners",
        "counts": "without mixing, no step of a learner counts in two commits of one fragment",
        "anchors": "a learner's anchor is a committed version, byte for byte",
        "told": "a node reports a commit only if it made that commit",
        "lives": "a live node that can reach the store is never reported lost",
        "nodes": "a node ends with an error only when another process has its id",
        "progress": "while a node and the store are up, a round commits within the stated time",
        "convergence": "once faults and training stop, every live node holds the newest commits",
        "tidy": "once faults and training stop, the store holds no unneeded objects",
    }
)
"""The invariants that a simulated world checks, by name."""


class RecordingMailbox(MemoryMailbox):
    """An in-memory store that collects violations, and keeps a hash of all writes and deletes."""

    def __init__(
        self,
        *,
        backend: Backend,
        now: Callable[[], float],
        most_a_step: float = math.inf,
        averaged: Iterable[str] = (),
    ) -> None:
        """``backend`` recomputes commits, and ``now`` gives the history's timestamps.

        ``most_a_step`` is the largest change that one training step can make to a value.
        ``averaged`` names the models' averaged buffers.
        """
        super().__init__()
        self.violations: list[Violation] = []
        self.records: list[RoundRecord] = []
        """Every commit, in order."""
        self.run: Run | None = None
        self.most_objects = 0
        self.most_beats = 0
        self.operations = 0
        """Writes and deletes that took effect."""
        self.committed_at = 0.0
        self._backend = backend
        self._now = now
        self._most_a_step = most_a_step
        self._averaged = frozenset(averaged)
        self._expected: dict[tuple[int, str], dict[str, memoryview]] = {}
        """By round, learner and sha256: each delta that the learner may publish."""
        self._kept: list[Payload] = []
        """The deltas of open rounds that a closer has not uploaded, as this store expects them."""
        self._plain: dict[str, str] = {}
        """By key of a compressed parameter payload: the sha256 of its uncompressed bytes."""
        self._history = hashlib.sha256()
        self._foreign: set[str] = set()
        self._exchange: Exchange | None = None
        self._commits: Commits | None = None
        self._states: dict[int, Held | None] = {}
        self._shared: set[str] = set()
        self._counted: dict[tuple[str, int], int] = {}
        self._beat_at: dict[str, float] = {}
        """The creation time of each existing beat."""

    @property
    def history(self) -> str:
        """A hash of all writes and deletes so far, with their times."""
        return self._history.hexdigest()

    @property
    def objects(self) -> Mapping[str, bytes]:
        """The current objects by key."""
        return MappingProxyType(self._objects)

    def plant(self, key: str, data: bytes) -> bool:
        """Create a foreign object, exempt from all checks. Return False if ``key`` exists."""
        self._foreign.add(key)
        return at_once(self.put_if_absent(key, data))

    def share(self, learner: str) -> None:
        """Note that several processes use this id, so its step count may restart."""
        self._shared.add(learner)

    def expect(self, learner: str, outgoing: Outgoing) -> None:
        """Record the delta that a learner may publish for this snapshot."""
        assert self.run is not None
        expected = self._expected.setdefault((outgoing.round, learner), {})
        delta = expected_delta(self._backend, self.run, outgoing)
        expected[sha256_hex(delta)] = delta

    def plain_sha256(self, theta: Ref) -> str:
        """The sha256 of the uncompressed payload that ``theta`` refers to."""
        return self._plain.get(theta.key, theta.sha256)

    def tell(self, invariant: str, key: str, detail: str) -> None:
        """Record a violation of ``invariant``, with the current time."""
        assert invariant in WITNESSED, invariant
        self.violations.append(Violation(invariant, key, f"{detail} (at {self._now():.3f} s)"))

    # Every operation that changes something

    @override
    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        created = await super().put_if_absent(key, data)
        if created:
            self._note("put", key)
            self.most_objects = max(self.most_objects, len(self._objects))
            if key not in self._foreign:
                self._created(key, self._objects[key])
        return created

    @override
    async def delete(self, keys: Iterable[str], /) -> None:
        wanted = tuple(keys)
        for key in wanted:
            if key in self._objects:
                self._note("delete", key)
                self._beat_at.pop(key, None)
                if key not in self._foreign:
                    self._deleting(key)
        await super().delete(wanted)

    def _note(self, what: str, key: str) -> None:
        self.operations += 1
        self._history.update(f"{self._now():.9f} {what} {key}\n".encode())

    def _created(self, key: str, data: bytes) -> None:
        if (number := layout.parse_round_key(key)) is not None:
            self._commit(number, key, data)
        elif (snapshot := layout.parse_snapshot_key(key)) is not None:
            self._snapshot(*snapshot, key, data)
        elif (blob := layout.parse_blob_key(key)) is not None:
            if hashlib.sha256(data).hexdigest() != blob.sha256:
                self.tell("payloads", key, "its bytes do not hash to its key")
        elif (claim := layout.parse_claim_key(key)) is not None:
            self._claim(*claim, key)
        elif (beat := layout.parse_beat_key(key)) is not None:
            self._beat_at[key] = self._now()
            self.most_beats = max(self.most_beats, len(self._beat_at))
            beats = sum(other.startswith(layout.beats_prefix(beat[0])) for other in self._objects)
            if beats > MOST_BEATS:
                self.tell("leases", key, f"{beats} beats")
        elif key == layout.MANIFEST:
            self._manifest(data)
        elif layout.parse_swept_key(key) is None:
            self.tell("order", key, "no node writes such an object")

    # Checks of writes

    def _manifest(self, data: bytes) -> None:
        self.run = read_run(Manifest.from_bytes(data))
        self._exchange = reading_exchange(self)
        self._commits = Commits(self.run, self._exchange, self._backend, self._tell_again)
        if self.run.averaged != self._averaged:
            self.tell("manifest", layout.MANIFEST, f"buffers are {sorted(self.run.averaged)}")
        for fragment in self.run.fragments:
            self._put(fragment.index, at_once(self._commits.initial(fragment)))

    def _put(self, fragment: int, state: Held | None) -> None:
        """Keep ``state`` as the newest committed version of ``fragment``."""
        self._states[fragment] = state
        if state is not None and state.theta.ref.key.endswith(layout.ZSTD_EXT):
            self._plain[state.theta.ref.key] = sha256_hex(state.theta.buffer)

    def _claim(self, number: int | None, attempt: int, key: str) -> None:
        if number is not None and number > len(self.records):
            self.tell("order", key, f"claimed before round {number - 1} is committed")
        if attempt > 1 and layout.claim_key(number, attempt - 1) not in self._objects:
            late = number is not None and number < len(self.records)
            if not late:  # a committed round's earlier claims may have been swept
                self.tell("order", key, "the claim before it is not there")

    def _snapshot(self, number: int, learner: str, key: str, data: bytes) -> None:
        record = SnapshotRecord.from_bytes(data)
        if number < len(self.records):
            return  # its round is already committed, so no closer will read it
        if record.kept:
            self._rebuild(record)
        elif record.payload.key not in self._objects:
            self.tell("order", key, "its payload is not there yet")
        else:
            self._check_delta(record)
        if record.rounds_seen >= len(self.records):
            self.tell("anchors", key, f"has seen round {record.rounds_seen}, not committed yet")
        # With mixing, some committed steps stay in the next delta, so they may count again.
        if self._counts_once(learner) and self.run is not None and record.steps:
            fragment = self.run.schedule.fragment(number)
            counted = self._counted.get((learner, fragment), 0)
            if not 0 < record.steps <= record.local_step - counted:
                self.tell(
                    "counts",
                    key,
                    f"{record.steps} steps at local step {record.local_step}, though those up to "
                    f"{counted} are in a commit",
                )

    def _rebuild(self, record: SnapshotRecord) -> None:
        """Find a kept delta among the expected ones, so that its commit can be checked."""
        assert self.run is not None
        assert self._exchange is not None
        ref, form = (
            record.payload,
            self.run.fragments[self.run.schedule.fragment(record.round)].delta,
        )
        for delta in self._expected.get((record.round, record.learner), {}).values():
            is_plain = ref.key.endswith(layout.RAW_EXT)
            if (
                sha256_hex(delta if is_plain else compression.compress(form, delta, memory))
                in ref.key
            ):
                self._kept.append(self._exchange.hold(ref, delta, form))
                self._check_delta(record)
                return
        self.tell("deltas", record.key, "its kept delta is not that of a snapshot, rounded once")

    def _counts_once(self, learner: str) -> bool:
        mixing = self.run is None or self.run.algorithm.mixing
        return not mixing and learner not in self._shared

    def _check_delta(self, record: SnapshotRecord) -> None:
        """Check that a delta can be merged, and matches its learner's snapshot."""
        delta = self._delta(record)
        if delta is None or self.run is None:
            return
        fault = delta_fault(self._backend, self.run, record, delta, self._most_a_step)
        if fault is not None:
            self.tell(fault[0], record.key, fault[1])
        expected = self._expected.get((record.round, record.learner))
        if expected is not None and record.steps and sha256_hex(delta.buffer) not in expected:
            self.tell("deltas", record.key, "its delta is not that of a snapshot, rounded once")

    def _delta(self, record: SnapshotRecord) -> Payload | None:
        """Fetch a snapshot's payload. If it is corrupt, record a violation and return None."""
        run, exchange = self.run, self._exchange
        if run is None or exchange is None:
            return None
        fragment = run.fragments[run.schedule.fragment(record.round)]
        try:
            return at_once(exchange.fetch(record.payload, fragment.delta))
        except PayloadCorrupt as error:
            self.tell("snapshots", record.key, str(error))
            return None

    def _commit(self, number: int, key: str, data: bytes) -> None:
        if number != len(self.records) or self.run is None or self._commits is None:
            self.tell("records", key, f"round {len(self.records)} comes next")
            return
        record = RoundRecord.from_bytes(data)
        for violation in record_violations(self.run, number, record):
            self._tell_again(violation)
        fragment = self.run.schedule.fragment(number)
        deltas: dict[str, Payload] = {}
        for one in record.participants:
            self._counted[one.learner, fragment] = one.local_step
            delta = self._hash_delta(number, one.learner)
            if delta is not None:
                deltas[one.learner] = delta
        self.records.append(record)
        for needed in self._payloads_of(record, is_newest=True):
            if needed not in self._objects:
                self.tell("order", key, f"{needed} is not there yet")
        if self.run.algorithm.full_every:
            at_once(self._commits.check_kept(self.run.fragments[fragment], number))
        old = self._states.get(fragment)
        new = at_once(self._commits.check(record, old, complete=True))
        self._put(fragment, new)
        if deltas and old and new and len(deltas) == len(record.participants):
            for text in buffer_faults(self._backend, self.run, record, deltas, old, new):
                self.tell("buffers", key, text)
        self._expected = {at: one for at, one in self._expected.items() if at[0] > number}
        self._kept = [one for one in self._kept if one.ref.blob.index > number]
        self.committed_at = self._now()
        last, fragments = number, len(self.run.fragments)
        for violation in leftover_violations(self.leftovers(), last, fragments):
            self._tell_again(violation)

    def _hash_delta(self, number: int, learner: str) -> Payload | None:
        """Check a delta's hash without using the exchange's code.

        The check of averaged buffers needs the delta. So if the models have such buffers and the
        hash is right, return the delta. Otherwise return None.
        """
        key = layout.snapshot_key(number, learner)
        try:
            record = SnapshotRecord.from_bytes(self._objects.get(key, b""))
        except ProtocolError as error:
            self.tell("snapshots", key, str(error))
            return None
        ref = record.payload
        if (
            not record.kept
            and hashlib.sha256(self._objects.get(ref.key, b"")).hexdigest() != ref.sha256
        ):
            self.tell("snapshots", ref.key, "is not what its record says")
            return None
        return self._delta(record) if self._averaged else None

    def leftovers(self) -> list[str]:
        """The keys that no node needs any more, including planted ones."""
        if self.run is None:
            return []

        async def read(number: int) -> RoundRecord:
            return self.records[number]

        return at_once(Retention(self.run, len(self.records) - 1, read).stale(self._objects))

    def _payloads_of(self, record: RoundRecord, *, is_newest: bool) -> set[str]:
        """The keys that it takes to read a version, and to go on from one of the two newest."""
        assert self.run is not None
        if not self.run.algorithm.full_every:
            return {ref.key for ref in (record.payloads if is_newest else (record.theta,))}
        chain = self.records[record.fragment : record.round + 1 : len(self.run.fragments)]
        keys = {one.update.payload.key for one in chain[record.whole :] if one.update}
        return keys | ({chain[record.whole - 1].theta.key} if record.whole else set())

    # Checks of deletes

    def _deleting(self, key: str) -> None:
        reason = self._why_needed(key)
        if reason is not None:
            self.tell("deletes", key, reason)

    def _why_needed(self, key: str) -> str | None:
        if key == layout.MANIFEST or layout.parse_round_key(key) is not None:
            return "it is kept for good"
        last = len(self.records) - 1
        if (snapshot := layout.parse_snapshot_key(key)) is not None:
            open_ = snapshot[0] > last and self._counts(key, snapshot[0])
            return "its round is open and it counts" if open_ else None
        if (claim := layout.parse_claim_key(key)) is not None:
            return "its round is open" if claim[0] is None or claim[0] > last else None
        if (blob := layout.parse_blob_key(key)) is not None:
            return self._why_payload_needed(key, blob, last)
        return None

    def _why_payload_needed(self, key: str, blob: BlobKey, last: int) -> str | None:
        run = self.run
        if run is None:
            return "the run is being created"
        if blob.kind == "init":
            used = key in {ref.key for ref in run.manifest.init}
            return "the run begins with it" if used else None
        if blob.index > last:
            return "its round is open"
        if blob.kind == "snapshot":
            return None
        versions = self.records[run.schedule.fragment(blob.index) :: len(run.fragments)]
        older = [versions[version - 1] for version in run.older_versions(len(versions))]
        used = any(key in self._payloads_of(one, is_newest=True) for one in versions[-2:])
        used = used or any(key in self._payloads_of(one, is_newest=False) for one in older)
        return "its version may still be read" if used else None

    def beats_before(self, when: float) -> list[str]:
        """The beats that were created before ``when`` and are still there."""
        return [key for key, since in self._beat_at.items() if since < when]

    def check_sweep(self, key: str, kept: float) -> None:
        """Check that the beat ``key`` may be swept.

        It must be at least ``kept`` seconds old. A note in ``leases/_swept/`` must already hold its
        number or a higher one.
        """
        beat, since = layout.parse_beat_key(key), self._beat_at.get(key)
        if beat is None or since is None:
            return
        if self._now() - since < kept:
            self.tell("deletes", key, f"its learner renewed it {self._now() - since:.0f} s ago")
        noted = map(layout.parse_swept_key, self._objects)
        if not any(number is not None and number >= beat[1] for number in noted):
            self.tell("deletes", key, "no note in leases/_swept/ covers this beat's number")

    def _counts(self, key: str, number: int) -> bool:
        """Whether a snapshot can be merged. If it cannot, its learner may delete and replace it."""
        run = self.run
        try:
            record = SnapshotRecord.from_bytes(self._objects[key])
        except ProtocolError:
            return False
        if run is None or record.payload.key not in self._objects:
            return False
        version = run.schedule.version(number) - 1
        return judge(record, digest=run.digest, base_version=version) is None

    def _tell_again(self, violation: Violation) -> None:
        self.tell(violation.invariant, violation.key, violation.detail)


class Witness(WrappedMailbox):
    """Wraps the store for one learner, and checks each deletion of another learner's beat."""

    def __init__(self, recording: RecordingMailbox, learner: str, kept_seconds: float) -> None:
        """Another learner's beat may be swept only once it is ``kept_seconds`` old."""
        super().__init__(recording)
        self._recording = recording
        self._own = layout.beats_prefix(learner)
        self._kept_seconds = kept_seconds

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        if call.operation == "delete":
            for key in call.keys:
                if not key.startswith(self._own):
                    self._recording.check_sweep(key, self._kept_seconds)
        return await act()
