"""Makes one commit: takes the outer step, uploads its payloads, and builds its record."""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from gradientmail.algorithm.outer import FragmentState, Transition
from gradientmail.algorithm.outer_parts import OuterParts, Part
from gradientmail.clock import Flag
from gradientmail.closing.collecting import Collector
from gradientmail.closing.imbalance import Imbalance
from gradientmail.closing.outer_state import Held
from gradientmail.context import Context
from gradientmail.events import ParametersOutOfRange
from gradientmail.exchange import layout
from gradientmail.exchange.records import Estimates, RoundRecord, Update
from gradientmail.exchange.sealing import Payload, Sealing
from gradientmail.run import arrays_over

MOST_COUNTED = 2**53
"""A run's sample count is capped at this number, so that it always fits into a record."""
MOST_REJECTED = 10_000
"""A record lists at most this many rejected learners, so that it stays within its size limit."""


@dataclass(frozen=True, slots=True)
class Closing:
    """A round whose contributions are complete."""

    collector: Collector
    claim: int
    quorum_seconds: float
    grace_seconds: float


@dataclass(frozen=True, slots=True)
class _Step:
    """An outer step under way."""

    sealings: Mapping[str, Sealing]
    """By payload name, the buffer that is being written and how much of it has been hashed."""
    parts: OuterParts
    cosine: float | None
    sizes: Mapping[str, float]
    """The norms before the step, of the tensors that ``Imbalance`` suspects."""


class Committer:
    """Prepares commits; the syncer then stores their records. Used on the loop's thread."""

    def __init__(self, node: Context) -> None:
        """The backend of ``node`` does the merging."""
        self._node = node
        self._imbalance = Imbalance(len(node.run.fragments))

    async def make(
        self, closing: Closing, state: Held, estimates: Estimates, *, merged: Flag
    ) -> tuple[RoundRecord, Held]:
        """Take the outer step and store its payloads; return the record and the new state.

        Finished parts are hashed while the rest is written. The outer state, the largest payload,
        is uploaded while theta and the update are derived from it. ``merged`` is set once the
        contributions are released and all payloads are computed. Uploads may still be running then.
        """
        collector, number = closing.collector, closing.collector.number
        step = await self._node.offload(self._prepare, collector, state, self._imbalance.suspects)
        del state
        await self._take(step, step.parts.moves)
        collector.release()
        payloads = await self._finish(number, step, merged)
        update, schedule = None, self._node.run.schedule
        if "update" in payloads:
            digest = await self._node.exchange.plain_sha256(payloads["theta"])
            update = Update(payloads["update"].ref, digest)
        record = RoundRecord(
            round=number,
            step=schedule.due_step(number),
            fragment=schedule.fragment(number),
            version=schedule.version(number),
            participants=collector.participants(),
            rejected=tuple(sorted(collector.rejected.items())[:MOST_REJECTED]),
            cosine=step.cosine,
            theta=payloads["theta"].ref,
            outer=payloads["outer"].ref,
            update=update,
            quorum_seconds=closing.quorum_seconds,
            grace_seconds=closing.grace_seconds,
            estimates=estimates,
            closed_at=self._node.clock.wall(),
            samples=self._samples(closing),
            run=self._node.exchange.run_id,
        )
        if clamped := tuple(sorted(step.parts.beyond)):
            self._node.announce(ParametersOutOfRange(round=number, tensors=clamped))
        if (unequal := self._imbalance.observe(number, collector.norms, step.sizes)) is not None:
            self._node.announce(unequal)
        return record, Held(record.version, payloads["theta"], payloads["outer"])

    async def _finish(self, number: int, step: _Step, merged: Flag) -> dict[str, Payload]:
        """Upload the finished payloads while the rest are computed, then upload the rest."""
        # Start with the largest payload, whose transfer takes longest.
        names = sorted(step.sealings, key=lambda name: -step.sealings[name].layout.nbytes)
        rest = {name for part in step.parts.follows for name in part.written}
        exchange, key_of = self._node.exchange, partial(layout.round_blob_key, number)

        async def send(name: str) -> tuple[str, Payload]:
            sealed = await exchange.seal(step.sealings[name], key_of, self._node.take_for_round)
            return name, await exchange.store(sealed)

        async def follow() -> list[tuple[str, Payload]]:
            await self._take(step, step.parts.follows)
            merged.set()
            return await all_ended(send(name) for name in names if name in rest)

        first = all_ended(send(name) for name in names if name not in rest)
        stored, more = await all_ended((first, follow()))
        return dict((*stored, *more))

    async def _take(self, step: _Step, parts: deque[Part]) -> None:
        """Run parts of the step, and meanwhile hash the output of the earlier parts."""
        sealings = {name: step.sealings[name] for part in parts for name in part.written}
        while parts:
            part = parts.popleft()
            hashing = asyncio.gather(*map(self._node.exchange.hash_written, sealings.values()))
            try:
                step.parts.beyond.update(await self._node.offload(part.write))
            finally:
                await hashing
            for name, counts in part.written.items():
                sealings[name].written.update(counts)

    def _prepare(self, collector: Collector, state: Held, suspects: frozenset[str]) -> _Step:
        """Set up the outer step to write straight into the new payloads. Runs on a worker."""
        backend, specs, final = self._node.backend, collector.fragment.specs, collector.all_final
        merged = collector.fold.finish()
        sealings = collector.buffers.commit_into(state.outer, state.spare, final=final)
        out = {name: arrays_over(backend, one.buffer, one.layout) for name, one in sealings.items()}
        old, new = state.arrays(backend), FragmentState(out["theta"], out["outer"])
        change = Transition(old, merged.deltas, new, out.get("update", {}), final)
        run, take = self._node.run, self._node.take_for_round
        parts = OuterParts(
            run.algorithm, run.averaged, backend, specs, change, take, commits=state.version
        )
        names = suspects.intersection(old.theta)
        sizes = {name: math.sqrt(backend.sum_of_squares(old.theta[name])) for name in names}
        return _Step(sealings, parts, merged.cosine, sizes)

    def _samples(self, closing: Closing) -> int | None:
        """The run's total of samples, including this round; None if the last record has no total.

        For each contributor, the total grows by the steps since its previous contribution,
        multiplied by its current samples per step. If the contributor has restarted or has no
        recent contribution, the total grows by the samples in its snapshot.
        """
        progress, left = self._node.watch.progress, dict(closing.collector.accepted)
        total = 0 if progress.latest is None else progress.latest.samples
        if total is None:
            return None
        for number in sorted(progress.history, reverse=True):
            for earlier in progress.history[number].participants if left else ():
                if (now := left.pop(earlier.learner, None)) is not None:
                    steps = now.local_step - earlier.local_step  # negative after a restart
                    total += now.tokens * steps // now.steps if steps >= 0 else now.tokens
        return min(total + sum(now.tokens for now in left.values()), MOST_COUNTED)


async def all_ended[T](uploads: Iterable[Awaitable[T]]) -> list[T]:
    """Wait for all transfers to end; then return their results or raise the first failure."""
    results = await asyncio.gather(*uploads, return_exceptions=True)
    failure = next((result for result in results if isinstance(result, BaseException)), None)
    try:
        if failure is not None:
            raise failure
        return [result for result in results if not isinstance(result, BaseException)]
    finally:
        del results, failure  # break the cycle from error to frame, which keeps payloads alive
