"""A store that checks every write and delete against the protocol.

It checks all invariants of ``gradientmail.verification`` at each commit, while the pseudo-gradients
(deltas) still exist. It also checks two things that cannot be seen in the mailbox afterward: that
writes come in the right order, and that nothing is deleted while a node may need it.
"""

import hashlib
import math
from collections.abc import Awaitable, Buffer, Callable, Iterable, Mapping
from types import MappingProxyType
from typing import override

from tests.simulator.expected_values import (
    buffer_faults,
    delta_fault,
    expected_delta,
    skipped_positions,
)
from tests.simulator.strict_reader import read_back

from gradientmail.backend.base import Backend
from gradientmail.core.exchange import compression, layout
from gradientmail.core.exchange.layout import BlobKey
from gradientmail.core.exchange.payload import sha256_hex
from gradientmail.core.exchange.records import Ref
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer.aggregation.collector import judge
from gradientmail.core.syncer.aggregation.outer_state import CommittedState
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.features.job.keys import END
from gradientmail.features.job.seals import SEAL
from gradientmail.features.metrics.keys import is_evaluations_key
from gradientmail.features.sharding.cursors import Cursor, read_cursor
from gradientmail.features.sharding.keys import parse_cursor_key
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.node.records import (
    ExtendedExchange,
    ExtendedManifest,
    ExtendedRound,
    ExtendedSnapshot,
)
from gradientmail.node.run import ExtendedRun, read_run
from gradientmail.utils.clock import at_once
from gradientmail.verification import INVARIANTS, Violation
from gradientmail.verification.commits import CommitChecker
from gradientmail.verification.reading import memory
from gradientmail.verification.structure import (
    MOST_BEATS,
    leftover_violations,
    record_violations,
)

SIMULATED_INVARIANTS: Mapping[str, str] = MappingProxyType(
    dict(INVARIANTS)
    | {
        "end": "a run is sealed only when its end is due, and nodes leave with its last round",
        "readable": "a reader gets every member of every object that a node stores",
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
        "tasks": "a background task fails only because of an injected fault",
        "dealing": "a position stays free until a cursor grants it, or the run holds it",
        "progress": "while a node and the store are up, a round commits within the stated time",
        "convergence": "once faults and training stop, every live node holds the newest commits",
        "tidy": "once faults and training stop, the store holds no unneeded objects",
    }
)
"""The invariants that a simulated world checks, by name."""


class RecordingMailbox(MemoryMailbox):
    """An in-memory store that checks each write and delete against the protocol's invariants.

    It collects the violations, and keeps a hash of all writes and deletes.
    """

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
        self.records: list[ExtendedRound] = []
        """Every commit, in order."""
        self.run: ExtendedRun | None = None
        self.most_objects = 0
        self.most_beats = 0
        self.operations = 0
        """Writes and deletes that took effect."""
        self.committed_at = 0.0
        self._run_id = ""
        self._backend = backend
        self._now = now
        self._most_a_step = most_a_step
        self._averaged = frozenset(averaged)
        self._expected: dict[tuple[int, str], dict[str, memoryview]] = {}
        """By round, node and sha256: each pseudo-gradient that the node may publish."""
        self._kept: list[Payload] = []
        """The expected pseudo-gradients of open rounds that an aggregator has not uploaded."""
        self._plain: dict[str, str] = {}
        """By key of a compressed parameter payload: the sha256 of its uncompressed bytes."""
        self.results: list[tuple[str, int]] = []
        """The nodes that have left a finished run, each with the last round that it held."""
        self._history = hashlib.sha256()
        self._foreign: set[str] = set()
        self._commits: CommitChecker | None = None
        self._states: dict[int, CommittedState | None] = {}
        self._restarted: set[str] = set()
        self._counted: dict[tuple[str, int], int] = {}
        """By node and fragment: the local step up to which commits hold its training."""
        self._cursors: dict[str, list[Cursor]] = {}
        """By data set: every record of its chain, in order."""
        self._evaluation_numbers: dict[str, int] = {}
        self._beat_at: dict[str, float] = {}
        """The creation time of each existing heartbeat."""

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

    def note_restart(self, learner: str) -> None:
        """Note that several processes use this id, so its step count may restart."""
        self._restarted.add(learner)

    def expect(self, learner: str, outgoing: Outgoing) -> None:
        """Record the pseudo-gradient that a node may publish for this snapshot."""
        assert self.run is not None
        expected = self._expected.setdefault((outgoing.round, learner), {})
        delta = expected_delta(self.run, outgoing)
        expected[sha256_hex(delta)] = delta

    def plain_sha256(self, theta: Ref) -> str:
        """The sha256 of the uncompressed payload that ``theta`` refers to."""
        return self._plain.get(theta.key, theta.sha256)

    def report(self, invariant: str, key: str, detail: str) -> None:
        """Record a violation of ``invariant``, with the current time."""
        assert invariant in SIMULATED_INVARIANTS, invariant
        self.violations.append(Violation(invariant, key, f"{detail} (at {self._now():.3f} s)"))

    def is_finished(self) -> bool:
        """Whether the commits hold the run's ``total_samples``, or a node has requested the end."""
        if END in self._objects:
            return True
        total = self.run.algorithm.total_samples if self.run else None
        return bool(total and self.records and self.records[-1].samples_so_far >= total)

    def _has_ended(self) -> bool:
        """Whether no further round can be committed."""
        return self._objects.get(layout.round_key(len(self.records))) == SEAL

    # Every operation that changes something

    @override
    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        if is_evaluations_key(key):
            key = self._numbered(key)
        created = await super().put_if_absent(key, data)
        if created:
            self._add_to_history("put", key)
            self.most_objects = max(self.most_objects, len(self._objects))
            if key not in self._foreign:
                self._check_write(key, self._objects[key])
        return created

    @override
    async def delete(self, keys: Iterable[str], /) -> None:
        wanted = tuple(keys)
        for key in wanted:
            if key in self._objects:
                self._add_to_history("delete", key)
                self._beat_at.pop(key, None)
                if key not in self._foreign:
                    self._check_delete(key)
        await super().delete(wanted)

    def _numbered(self, key: str) -> str:
        """Replace the random digits of an evaluations' key by a count, so that histories repeat."""
        numbers = self._evaluation_numbers
        numbers.setdefault(key, len(numbers))
        folder, _, _ = key.rpartition("/")
        return f"{folder}/{numbers[key]:032x}.json"

    def _add_to_history(self, what: str, key: str) -> None:
        self.operations += 1
        self._history.update(f"{self._now():.9f} {what} {key}\n".encode())

    # Checks of writes

    def _check_write(self, key: str, data: bytes) -> None:
        if (blob := layout.parse_blob_key(key)) is not None:
            # Its tensors are read when a record refers to it.
            if hashlib.sha256(data).hexdigest() != blob.sha256:
                self.report("payloads", key, "its bytes do not hash to its key")
            return
        try:
            read_back(self, key, data, self._run_id)
        except ProtocolError as error:
            self.report("readable", key, str(error))
            return
        if (number := layout.parse_round_key(key)) is not None:
            self._check_commit(number, key, data)
        elif (snapshot := layout.parse_snapshot_key(key)) is not None:
            self._check_snapshot(*snapshot, key, data)
        elif (claim := layout.parse_claim_key(key)) is not None:
            self._check_claim(*claim, key)
        elif (beat := layout.parse_beat_key(key)) is not None:
            learner, _ = beat
            self._check_beat(learner, key)
        elif (cursor := parse_cursor_key(key)) is not None:
            self._check_cursor(*cursor, key)
        elif key == layout.MANIFEST:
            self._check_manifest(data)

    def _check_beat(self, learner: str, key: str) -> None:
        self._beat_at[key] = self._now()
        self.most_beats = max(self.most_beats, len(self._beat_at))
        prefix = layout.beats_prefix(learner)
        beats = [other for other in self._objects if other.startswith(prefix)]
        if len(beats) > MOST_BEATS:
            self.report("leases", key, f"{len(beats)} beats")

    def _check_cursor(self, name: str, kind: str, number: int, key: str) -> None:
        chain = self._cursors.setdefault(name, [])
        if kind != "chain" or number < len(chain):
            return  # a copy for forks, or a swept key that a paused node has created again
        cursor = at_once(read_cursor(self, key))
        assert cursor is not None
        if chain:
            skipped = skipped_positions(chain[-1], cursor)
            # In an outage, a node trains on positions that it has not been granted.
            for span in self.run.ledger(self.records).everywhere(name):
                skipped.difference_update(range(*span))
            if skipped:
                self.report("dealing", key, f"no node gets {len(skipped)} positions")
        chain.append(cursor)

    def _check_manifest(self, data: bytes) -> None:
        self.run = read_run(ExtendedManifest.from_bytes(data))
        self._run_id = self.run.manifest.run_id
        self._commits = CommitChecker(
            self.run, ExtendedExchange(self), self._backend, self._report_violation
        )
        if self.run.averaged != self._averaged:
            self.report("manifest", layout.MANIFEST, f"buffers are {sorted(self.run.averaged)}")
        for fragment in self.run.fragments:
            self._keep_state(fragment.index, at_once(self._commits.initial(fragment)))

    def _keep_state(self, fragment: int, state: CommittedState | None) -> None:
        """Keep ``state`` as the newest committed version of ``fragment``."""
        self._states[fragment] = state
        if state is not None and state.theta.ref.key.endswith(layout.ZSTD_EXT):
            self._plain[state.theta.ref.key] = sha256_hex(state.theta.buffer)

    def _check_claim(self, number: int | None, attempt: int, key: str) -> None:
        if number is not None and number > len(self.records):
            self.report("order", key, f"claimed before round {number - 1} is committed")
        if attempt > 1 and layout.claim_key(number, attempt - 1) not in self._objects:
            late = number is not None and number < len(self.records)
            if not late:  # a committed round's earlier claims may have been swept
                self.report("order", key, "the claim before it is not there")

    def _check_snapshot(self, number: int, learner: str, key: str, data: bytes) -> None:
        record = ExtendedSnapshot.from_bytes(data)
        if number < len(self.records):  # no aggregator will merge it, and its payload may be swept
            if record.payload.key in self._objects:
                self._delta(record)
            return
        if record.kept:
            self._check_kept_delta(record)
        elif record.payload.key not in self._objects:
            self.report("order", key, "its payload is not there yet")
        else:
            self._check_delta(record)
        if record.rounds_seen >= len(self.records):
            self.report("anchors", key, f"has seen round {record.rounds_seen}, not committed yet")
        # With mixing, some committed steps stay in the next pseudo-gradient, and may count again.
        if self._counts_once(learner) and self.run is not None and record.steps:
            fragment = self.run.schedule.fragment(number)
            counted = self._counted.get((learner, fragment), 0)
            if not 0 < record.steps <= record.local_step - counted:
                self.report(
                    "counts",
                    key,
                    f"{record.steps} steps at local step {record.local_step}, though those up to "
                    f"{counted} are in a commit",
                )

    def _check_kept_delta(self, record: ExtendedSnapshot) -> None:
        """Find a kept pseudo-gradient among the expected ones, to check its commit."""
        assert self.run is not None
        assert self._commits is not None
        ref = record.payload
        fragment = self.run.fragments[self.run.schedule.fragment(record.round)]
        is_plain = ref.key.endswith(layout.RAW_EXT)
        for delta in self._expected.get((record.round, record.learner), {}).values():
            stored = delta if is_plain else compression.compress(fragment.delta, delta, memory)
            if sha256_hex(stored) == ref.sha256:
                self._kept.append(self._commits.payloads.hold(ref, delta, fragment.delta))
                self._check_delta(record)
                return
        self.report("deltas", record.key, "its kept delta is not that of a snapshot, rounded once")

    def _counts_once(self, learner: str) -> bool:
        mixing = self.run is None or self.run.algorithm.mixing
        return not mixing and learner not in self._restarted

    def _check_delta(self, record: ExtendedSnapshot) -> None:
        """Check that a pseudo-gradient can be merged, and matches its node's snapshot."""
        delta = self._delta(record)
        if delta is None or self.run is None:
            return
        fault = delta_fault(self.run, record, delta, self._most_a_step)
        if fault is not None:
            invariant, detail = fault
            self.report(invariant, record.key, detail)
        expected = self._expected.get((record.round, record.learner))
        if expected is not None and record.steps and sha256_hex(delta.buffer) not in expected:
            self.report("deltas", record.key, "its delta is not that of a snapshot, rounded once")

    def _delta(self, record: ExtendedSnapshot) -> Payload | None:
        """Fetch a snapshot's payload. If it is corrupt, record a violation and return None."""
        run = self.run
        commits = self._commits
        if run is None or commits is None:
            return None
        fragment = run.fragments[run.schedule.fragment(record.round)]
        try:
            return at_once(commits.payloads.fetch(record.payload, fragment.delta))
        except PayloadCorrupt as error:
            self.report("snapshots", record.key, str(error))
            return None

    def _check_commit(self, number: int, key: str, data: bytes) -> None:
        if number != len(self.records) or self.run is None or self._commits is None:
            self.report("records", key, f"round {len(self.records)} comes next")
            return
        if data == SEAL:
            if not self.is_finished():
                self.report("end", key, "it is sealed, but the run's end is not due")
            return
        record = ExtendedRound.from_bytes(data)
        for violation in record_violations(self.run, number, record):
            self._report_violation(violation)
        fragment = self.run.schedule.fragment(number)
        deltas: dict[str, Payload] = {}
        for participant in record.participants:
            self._counted[participant.learner, fragment] = participant.local_step
            delta = self._hash_delta(number, participant.learner)
            if delta is not None:
                deltas[participant.learner] = delta
        self.records.append(record)
        for needed in self._payloads_of(record, is_newest=True):
            if needed not in self._objects:
                self.report("order", key, f"{needed} is not there yet")
        for needed in sorted(self._payloads_of_best(record) - self._objects.keys()):
            self.report("deletes", key, f"its best state needs {needed}, which is gone")
        if self.run.algorithm.full_every:
            at_once(self._commits.check_kept(self.run.fragments[fragment], number))
        old = self._states.get(fragment)
        new = at_once(self._commits.check(record, old, complete=True))
        self._keep_state(fragment, new)
        if deltas and old and new and len(deltas) == len(record.participants):
            for text in buffer_faults(self.run, record, deltas, old, new):
                self.report("buffers", key, text)
        for round_number, learner in list(self._expected):
            if round_number <= number:
                del self._expected[round_number, learner]
        self._kept = [delta for delta in self._kept if delta.ref.blob.index > number]
        self.committed_at = self._now()
        for violation in leftover_violations(self.leftovers(), number, len(self.run.fragments)):
            self._report_violation(violation)

    def _hash_delta(self, number: int, learner: str) -> Payload | None:
        """Check a pseudo-gradient's hash without using the exchange's code.

        The check of averaged buffers needs the pseudo-gradient. So if the models have such buffers
        and the hash is right, return the pseudo-gradient. Otherwise return None.
        """
        key = layout.snapshot_key(number, learner)
        try:
            record = ExtendedSnapshot.from_bytes(self._objects.get(key, b""))
        except ProtocolError as error:
            self.report("snapshots", key, str(error))
            return None
        ref = record.payload
        stored = self._objects.get(ref.key, b"")
        if not record.kept and hashlib.sha256(stored).hexdigest() != ref.sha256:
            self.report("snapshots", ref.key, "is not what its record says")
            return None
        return self._delta(record) if self._averaged else None

    def leftovers(self) -> list[str]:
        """The keys that no node needs any more, including planted ones."""
        if self.run is None:
            return []

        async def read(number: int) -> ExtendedRound:
            return self.records[number]

        return at_once(self.run.retention(len(self.records) - 1, read).stale(self._objects))

    def _payloads_of(self, record: ExtendedRound, *, is_newest: bool) -> set[str]:
        """The keys that it takes to read a version, and to go on from one of the two newest."""
        assert self.run is not None
        if not self.run.algorithm.full_every:
            refs = record.payloads if is_newest else (record.theta,)
            return {ref.key for ref in refs}
        newest = self.records[record.fragment :: len(self.run.fragments)][-1]
        if record.version in newest.older_whole:
            return {record.theta.key}
        chain = self.records[record.fragment : record.round + 1 : len(self.run.fragments)]
        keys = {commit.update.payload.key for commit in chain[record.whole :] if commit.update}
        if record.whole:
            keys.add(chain[record.whole - 1].theta.key)
        return keys

    def _payloads_of_best(self, record: ExtendedRound) -> set[str]:
        """The keys that it takes to read the best state that ``record`` names."""
        assert self.run is not None
        end = record.best.round + 1 if record.best else 0
        commits = self.records[max(end - len(self.run.fragments), 0) : end]
        return {key for commit in commits for key in self._payloads_of(commit, is_newest=False)}

    # Checks of deletes

    def _check_delete(self, key: str) -> None:
        reason = self._why_needed(key)
        if reason is not None:
            self.report("deletes", key, reason)

    def _why_needed(self, key: str) -> str | None:
        if key == layout.MANIFEST or layout.parse_round_key(key) is not None:
            return "it is kept for good"
        last = len(self.records) - 1
        if (snapshot := layout.parse_snapshot_key(key)) is not None:
            number, _ = snapshot
            if number > last and self._is_mergeable(key, number):
                return "its round is open and it counts"
        if (claim := layout.parse_claim_key(key)) is not None:
            number, _ = claim
            if number is None or number > last:
                return "its round is open"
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
            return None if self._has_ended() else "its round is open"
        if blob.kind == "snapshot":
            return None
        versions = self.records[run.schedule.fragment(blob.index) :: len(run.fragments)]
        older = [versions[version - 1] for version in run.older_versions(len(versions))]
        needed = self._payloads_of_best(self.records[-1])
        for record in versions[-2:]:
            needed |= self._payloads_of(record, is_newest=True)
        for record in older:
            needed |= self._payloads_of(record, is_newest=False)
        return "its version may still be read" if key in needed else None

    def beats_before(self, when: float) -> list[str]:
        """The heartbeats that were created before ``when`` and are still there."""
        return [key for key, since in self._beat_at.items() if since < when]

    def check_sweep(self, key: str, kept: float) -> None:
        """Check that the heartbeat ``key`` may be swept.

        It must be at least ``kept`` seconds old. A note in ``leases/_swept/`` must already hold its
        number or a higher one.
        """
        beat = layout.parse_beat_key(key)
        since = self._beat_at.get(key)
        if beat is None or since is None:
            return
        if self._now() - since < kept:
            self.report("deletes", key, f"its learner renewed it {self._now() - since:.0f} s ago")
        _, beat_number = beat
        noted = map(layout.parse_swept_key, self._objects)
        if not any(number is not None and number >= beat_number for number in noted):
            self.report("deletes", key, "no note in leases/_swept/ covers this beat's number")

    def _is_mergeable(self, key: str, number: int) -> bool:
        """Whether a snapshot can be merged. If it cannot, its node may delete and replace it."""
        run = self.run
        try:
            record = ExtendedSnapshot.from_bytes(self._objects[key])
        except ProtocolError:
            return False
        if run is None or record.payload.key not in self._objects:
            return False
        version = run.schedule.version(number) - 1
        return judge(record, digest=run.digest, base_version=version) is None

    def _report_violation(self, violation: Violation) -> None:
        self.report(violation.invariant, violation.key, violation.detail)


class SweepChecker(WrappedMailbox):
    """Wraps one node's store, to check that it deletes only stale heartbeats of other nodes."""

    def __init__(self, recording: RecordingMailbox, learner: str, kept_seconds: float) -> None:
        """Another node's heartbeat may be deleted only once it is ``kept_seconds`` old."""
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
