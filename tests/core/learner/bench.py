"""A learner over a handoff that the test itself works."""

from collections.abc import Mapping
from dataclasses import replace

from tests.core.syncer.history import record
from tests.core.syncer.worlds import Tiny

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.run import cut_into_fragments
from gradientmail.backend import backend_for
from gradientmail.core.algorithm.schedule import Schedule
from gradientmail.core.exchange.records import Ref
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.learner.shared_state import Arrival, SnapshotBuffer, Version
from gradientmail.core.run import arrays_over
from gradientmail.features.job.ledger import JobLedger
from gradientmail.node.learner import ExtendedLearner
from gradientmail.node.records import ExtendedManifest, ExtendedParticipant
from gradientmail.node.run import read_run
from gradientmail.node.shared_state import ExtendedSharedState
from gradientmail.utils.buffers import BufferPool


class Bench:
    """A learner over a handoff that the test itself works."""

    def __init__(self, algorithm: DiLoCo) -> None:
        self.model = Tiny()
        self.backend = backend_for(self.model)
        self.parameters = self.backend.bind(self.model)
        self.pool = BufferPool()
        self.algorithm = algorithm
        self.fragments = cut_into_fragments(self.parameters.schema, algorithm)
        self.schedule = Schedule(algorithm.sync_every, len(self.fragments))
        self.woken = 0
        self.shared_state = ExtendedSharedState(wake=self._wake)
        self.now = 0.0
        anchors = [self.version(p, 0, 0.0) for p in range(len(self.fragments))]
        self.shared_state.begin(anchors)
        self.shared_state.job.begin(JobLedger((), len(anchors), 0, algorithm.total_samples))
        manifest = ExtendedManifest(
            schema=self.parameters.schema,
            plan=tuple(tuple(spec.name for spec in fragment.specs) for fragment in self.fragments),
            algorithm=algorithm.to_json(),
            init=tuple(anchor.payload.ref for anchor in self.shared_state.anchors),
            created_by="me",
        )
        self.run = read_run(manifest)
        self.learner = ExtendedLearner(
            self.parameters,
            self.run,
            self.shared_state,
            name="me",
            make_buffer=lambda fragment: self.blank(fragment.index),
            now=lambda: self.now,
        )

    def _wake(self) -> None:
        self.woken += 1

    def blank(self, fragment: int) -> SnapshotBuffer:
        theta = self.fragments[fragment].theta
        buffer = theta.blank(self.pool.take)
        return SnapshotBuffer(buffer, arrays_over(self.backend, buffer, theta))

    def version(self, fragment: int, number: int, value: float) -> Version:
        blank = self.blank(fragment)
        for array in blank.arrays.values():
            array.fill_(value)
        kind = "rounds" if number else "init"
        index = (
            f"{(number - 1) * len(self.fragments) + fragment:010d}" if number else f"{fragment:03d}"
        )
        digest = f"{number:064x}"
        ref = Ref(f"blobs/{kind}/{index}/{digest}.safetensors", digest, blank.buffer.nbytes)
        payload = Payload(ref, blank.buffer, self.fragments[fragment].theta.slots)
        return Version(number, payload, blank.arrays)

    def arrive(self, number: int, value: float, took: Mapping[str, tuple[int, int]]) -> None:
        """A commit that sets all of its fragment to ``value``."""
        p = self.schedule.fragment(number)
        version_number = self.schedule.version(number)
        version = self.version(p, version_number, value)
        ref = version.payload.ref
        commit = replace(
            record(number),
            step=self.schedule.due_step(number),
            fragment=p,
            version=version_number,
            participants=tuple(
                ExtendedParticipant(name, 1, steps, tokens, tokens**2 / steps)
                for name, (steps, tokens) in sorted(took.items())
            ),
            theta=ref,
            outer=ref,
        )
        self.shared_state.arrivals.append(Arrival(commit, version, version.arrays))
        self.shared_state.notify_learner()

    def steps(self, count: int, samples: int = 4) -> None:
        for _ in range(count):
            self.learner.step(samples)

    def sent(self) -> list[tuple[int, int, int, int]]:
        """Round, local step, steps and tokens of what was published since the last look."""
        found = [(o.round, o.local_step, o.steps, o.tokens) for o in self.shared_state.outbox]
        self.shared_state.outbox.clear()
        return found
