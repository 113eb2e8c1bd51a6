"""The courier, which publishes a learner's snapshots and fetches commits on the loop's thread."""

import asyncio
import math
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from time import perf_counter
from typing import Any

from gradientmail.backend.base import Parameters
from gradientmail.clock import Signal, wait_any, wait_or_sleep
from gradientmail.closing.collecting import judge
from gradientmail.context import Context
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.events import (
    ParametersStandStill,
    SnapshotPublished,
    StopRequested,
    TrainingProgress,
)
from gradientmail.events.reporting import Failures, means_exit
from gradientmail.exchange import layout
from gradientmail.exchange.records import Metrics, RoundRecord, SnapshotRecord, expect_key
from gradientmail.exchange.sealing import Payload, Sealed, Sealing
from gradientmail.handoff import Arrival, Handoff, Outgoing, Version
from gradientmail.node.deltas import Delta, make_delta
from gradientmail.node.joining import rounds_held
from gradientmail.node.origins import Origins
from gradientmail.node.snapshot_buffers import Blanks
from gradientmail.node.transfers import Transfers
from gradientmail.node.versions import Versions
from gradientmail.run import payload_arrays
from gradientmail.runtime.loop_thread import ENDING
from gradientmail.watching.pace import mean_loss, mean_speed
from gradientmail.watching.participation import Movement, explain_pause, explain_silence
from gradientmail.watching.timing import LONGEST_PAUSE_SECONDS, Turn

TRIES = 3
"""A node tries this many times to read the newest commit, and then goes on without it."""
FIRST_SUMMARY_SECONDS, SUMMARY_SECONDS = 5.0, 60.0
"""The first and the longest interval between progress reports, in seconds."""
SAMPLED = 32
"""A progress report is computed from this many learners at most."""
REPLACEMENTS = 4
"""A node tries this many times to replace an unusable snapshot of its own in the mailbox. There is
a limit because a store may ignore deletes."""


class Courier:
    """Moves snapshots to the mailbox and commits to the handoff. Used on the loop's thread."""

    def __init__(
        self,
        node: Context,
        handoff: Handoff,
        parameters: Parameters,
        versions: list[Version],
        *,
        carry: float,
    ) -> None:
        """``versions`` lists the model's anchors. The learner owns the list and keeps it current.

        If ``carry`` is above 0, the learner keeps a share of its steps when a commit arrives. The
        courier then gives each ``Arrival`` the ``origin`` that the learner needs for this.
        """
        self._node = node
        self._handoff = handoff
        self._parameters = parameters
        self._versions = Versions(node, versions)
        self._aligned = versions
        self._carry = carry
        self._origins = Origins(node, parameters, versions, carry)
        self.blanks = Blanks(node, handoff)
        self._failures = Failures(node.announce)
        self._movement = Movement(len(versions))
        self._posted = dict.fromkeys(range(len(versions)), rounds_held(versions))
        """By fragment, the newest round whose commit was posted to the learner."""
        self._last_published = self._paged_in = -1
        self._upload_seconds = 0.0
        """The duration of the last upload; infinite while the first is under way."""
        self.transfers = Transfers(node.run.fragments)
        self._turn = Turn(node.watch.poll_interval)
        self._snapshot = (-1, 0.0)
        """The round and start time of the last snapshot taken from the outbox."""
        self.woken = Signal()
        self.silent = False
        """Set when a newer process has this learner's id. The courier then stops publishing."""
        self.in_time = -1
        """The last round in which this learner's snapshot arrived before the round closed."""
        self._tries: dict[int, int] = {}
        """By round, the number of failed attempts to read its parameters."""
        self._left_out: dict[int, PayloadCorrupt] = {}
        """By fragment, the error that made this node skip the fragment's newest commit."""
        self._told_at = node.clock.now()
        """The time at which the oldest unread news was posted to the learner."""
        self._summary_at, self._summary_pause = node.clock.now(), FIRST_SUMMARY_SECONDS
        self._joined = self._summed = node.watch.next_round - 1
        """The newest round at joining, and the newest one in the last progress report."""
        node.watch.explain = self._explain

    async def run(self) -> None:
        """Work until cancelled."""
        await asyncio.gather(self._listen(), self._publish_all(), self._fetch_all())

    def let_go(self) -> None:
        """Release all payloads. Call it after the loop has ended."""
        self._node.deltas.clear()
        self._origins.clear()
        self._aligned = []
        self._versions.clear()

    # News from the learner

    async def _listen(self) -> None:
        handoff = self._handoff
        while True:
            woken, changed = self.woken.next, self._node.watch.changed.next
            while handoff.events:
                self._node.announce(handoff.events.popleft())
            self._release_used()
            self._summarize()
            number, due_seconds = self._next_round()
            pause = self._turn.pause(number, due_seconds, self._node.clock.now())
            self._node.watch.seek("learner", None if pause else number)
            self._report(number)
            await wait_or_sleep(self._node.clock, pause or LONGEST_PAUSE_SECONDS, woken, changed)

    def _release_used(self) -> None:
        """Release the deltas of closed rounds, and snapshots whose anchor has been replaced."""
        deltas = self._node.deltas
        for number in tuple(deltas):  # a copy: the merging thread removes entries meanwhile
            if number < self._node.watch.next_round:
                deltas.pop(number, None)
        self._origins.release_used()

    def _summarize(self) -> None:
        """Report training progress if a report is due, and a round is new since the last one."""
        now, history = self._node.clock.now(), self._node.watch.progress.history
        if now < self._summary_at + self._summary_pause or max(history, default=-1) <= self._summed:
            return
        self._summary_at, self._summed = now, max(history)
        self._summary_pause = min(2 * self._summary_pause, SUMMARY_SECONDS)
        records = [history[number] for number in sorted(history) if number > self._joined]
        self._node.announce(
            TrainingProgress(
                round=records[-1].round,
                learners=len(self._node.watch.roster.present),
                loss=mean_loss(records[-len(self._node.run.fragments) :], SAMPLED),
                samples_per_second=mean_speed(records, SAMPLED),
                exchange_share=min(self._handoff.exchange_share, 1.0),
            )
        )

    def _next_round(self) -> tuple[int | None, float]:
        """The round that the learner publishes next, and in how many seconds.

        A commit that waits in the handoff counts as seen. The reason is that one step may both
        apply that commit and publish the next round. By then, the learner must know how many others
        have published that round.
        """
        handoff = self._handoff
        number, due_seconds = handoff.waits_for, handoff.due_seconds
        if handoff.arrivals and (after := self.blanks.next_round(self._newest_posted())) != number:
            return after, handoff.step_seconds
        return number, due_seconds

    def _report(self, number: int | None) -> None:
        """Update the handoff: live learners, others' snapshots, stop round, takeover timeout."""
        handoff, live = self._handoff, len(self._node.watch.roster.present)
        self._node.watch.own_step_seconds = handoff.step_seconds
        handoff.takeover_seconds = self._node.watch.takeover_seconds()
        if handoff.stop_round != self._node.watch.stops.round:
            handoff.stop_round = self._node.watch.stops.round
            self._node.announce(StopRequested(round=handoff.stop_round))
            self._tell()
        known, handoff.live = (handoff.others, handoff.live), live
        if number is not None:
            handoff.others = number, self._node.watch.others_in(number)
            if handoff.others != known[0] or (handoff.others[1] and live != known[1]):
                self._tell()

    def _tell(self) -> None:
        if not self._handoff.news:
            self._told_at = self._node.clock.now()
        self._handoff.tell()

    def _explain(self) -> str:
        """Explain why none of the recent commits includes this learner."""
        if self.cannot_fetch:
            return "it cannot read the commits; the error of the failed fetch says why"
        if seconds := self._node.watch.stood_still():
            return f"its process stood still for {seconds:.0f} s, as when a machine sleeps"
        if self._node.watch.was_cut_off() or self._failures.is_failing("publish"):
            return "its calls to the mailbox have failed or hung"
        now = self._node.clock.now()
        ended, paused = self._handoff.pause
        if why := explain_pause(paused, now - ended, self._node.watch.round_seconds):
            return why
        return explain_silence(
            round_seconds=self._node.watch.round_seconds,
            step_seconds=self._handoff.step_seconds,
            poll_interval=self._node.watch.poll_interval,
            upload_seconds=self._upload_seconds,
            late=self.in_time < self._last_published < self._node.watch.next_round,
            idle=self._handoff.news and now - self._told_at > self._node.watch.round_seconds,
        )

    # Publishing

    async def _publish_all(self) -> None:
        while True:
            woken, changed = self.woken.next, self._node.watch.changed.next
            while self._handoff.outbox:
                # A local variable would keep the snapshot's buffers alive until the next one.
                await self._publish(self._handoff.outbox.popleft())
            await self._prepare_blank()
            await self._page_in_anchor()
            await wait_any(woken, changed)

    async def _prepare_blank(self) -> None:
        """Prepare the next snapshot's buffer, so that its page faults do not slow ``step`` down."""
        self._release_used()  # so that their memory is reused
        try:
            await self.blanks.prepare(self._newest_posted())
        except Exception as error:  # ``step`` then allocates the buffer, or raises
            self._failures.failed("publish", error)

    async def _page_in_anchor(self) -> None:
        """Page in the next snapshot's anchor before the snapshot is due."""
        scratch = self._node.scratch
        if scratch is not None and self._aligned:
            number = self.blanks.next_round(self._newest_posted())
            if number is not None and number != self._paged_in:
                self._paged_in = number
                anchor = self._aligned[self._node.run.schedule.fragment(number)]
                await scratch.page_in(anchor.payload.buffer)

    async def _publish(self, outgoing: Outgoing) -> None:
        """Upload one snapshot. Retries until that succeeds or the round closes without it."""
        snapshot = (outgoing.round, outgoing.started)
        if self.silent or snapshot == self._snapshot:  # after Ctrl-C it may be posted twice
            return
        self._snapshot, self._last_published = snapshot, outgoing.round
        await self._prepare_blank()  # first, as the next round may become due at any moment
        delta = await self._delta(outgoing)
        sealed: Sealed | None = None
        while delta is not None and self._node.watch.next_round <= outgoing.round:
            try:
                if sealed is None:
                    sealed = await self._seal(outgoing, delta)
                await self._upload(outgoing, sealed, delta)
            except Exception as error:
                self._could_not_publish(error, outgoing)
                pause = self._failures.pause("publish", self._node.watch.poll_interval)
                await self._node.watch.wait_past(outgoing.round, pause)
            else:
                self._failures.worked("publish")
                return

    async def _delta(self, outgoing: Outgoing) -> Delta | None:
        """Compute the delta. If that fails, or the delta is not finite, request a new snapshot.

        A failed attempt is not retried: it may have overwritten part of the parameters' copy.
        """
        try:
            delta = await self._node.offload(self._make_delta, outgoing)
        except Exception as error:
            self._could_not_publish(error, outgoing)
            await self._node.clock.sleep(self._node.watch.poll_interval)
            self._ask_again(outgoing, ())
            return None
        if delta.not_finite:
            self._ask_again(outgoing, delta.not_finite)
        return delta

    def _could_not_publish(self, error: Exception, outgoing: Outgoing) -> None:
        self._failures.failed("publish", error, outgoing.round)
        if means_exit(error):  # no retry can succeed, and a waiting step would hold up the exit
            self._handoff.fail(RuntimeError(ENDING))

    def _ask_again(self, outgoing: Outgoing, not_finite: tuple[str, ...]) -> None:
        """Have the learner restore the tensors ``not_finite`` and publish the round again."""
        self._handoff.repairs.append((outgoing.round, outgoing.local_step, not_finite))
        self._handoff.tell()

    async def _upload(self, outgoing: Outgoing, sealed: Sealed, delta: Delta) -> None:
        healthy = not delta.not_finite
        if healthy:
            self._origins.keep(outgoing)
        payload = await self._store_timed(sealed, outgoing.fragment)
        payload.squares = delta.squares
        if self._node.watch.next_round > outgoing.round:  # closed meanwhile: no closer will read it
            await self._node.exchange.delete((payload.ref.key,))
            return
        record = SnapshotRecord(
            learner=self._node.learner,
            round=outgoing.round,
            local_step=outgoing.local_step,
            steps=outgoing.steps if healthy else 0,
            tokens=outgoing.tokens if healthy else 0,
            base_version=outgoing.anchor.number,
            rounds_seen=outgoing.rounds_seen,
            step_seconds=outgoing.step_seconds or None,
            schema_digest=self._node.run.digest,
            final=outgoing.final,
            payload=payload.ref,
            metrics=delta.metrics,
            run=self._node.exchange.run_id,
        )
        data = await self._put_record(outgoing, record, healthy=healthy)
        if self._node.watch.next_round <= outgoing.round:
            # The syncer may overwrite the delta, so share it only when no retry needs it.
            self._node.deltas[outgoing.round] = payload
            self.in_time = outgoing.round if healthy else self.in_time
        if data is not None:
            self._node.watch.found_snapshot(outgoing.round, self._node.learner, data)
        self._node.watch.hurry(outgoing.round, 4)
        event = SnapshotPublished(
            round=record.round,
            fragment=outgoing.fragment,
            steps=record.steps,
            tokens=record.tokens,
            nbytes=sealed.ref.size,
            seconds=perf_counter() - outgoing.started,
            final=record.final,
        )
        self._node.announce(event)
        if count := self._movement.stands_still(outgoing.fragment, record, delta.squares):
            self._node.announce(ParametersStandStill(learner=self._node.learner, rounds=count))

    async def _store_timed(self, sealed: Sealed, fragment: int) -> Payload:
        """Upload a delta, and update the figures that depend on its duration."""
        began, self._upload_seconds = self._node.clock.now(), self._upload_seconds or math.inf
        self.transfers.begin(fragment, sealed.ref.size)
        self._share_transfers()
        try:
            payload = await self._node.exchange.store(sealed)
            self._upload_seconds = self._node.clock.now() - began
            learners = len(self._node.watch.roster.present)
            self.transfers.measured(fragment, sealed.ref.size, self._upload_seconds, learners)
        finally:
            self.transfers.end()
            self._share_transfers()
        return payload

    def _share_transfers(self) -> None:
        self._node.watch.transfer_seconds = self.transfers.likely
        self._handoff.takeover_seconds = self._node.watch.takeover_seconds()

    async def _put_record(
        self, outgoing: Outgoing, record: SnapshotRecord, *, healthy: bool
    ) -> bytes | None:
        """Create the snapshot's record, and return the bytes that are stored under its key.

        These are the bytes of an earlier record if one exists and was not replaced.
        """
        data: bytes | None = None
        for _ in range(REPLACEMENTS):
            if await self._node.exchange.put_snapshot(record):
                return record.to_bytes()
            # A record exists: from an attempt whose answer was lost, or from an earlier process.
            data = await self._node.exchange.snapshot(outgoing.round, self._node.learner)
            if not healthy or data is None or await self._counts(outgoing, data):
                break
            # That snapshot is unusable, and the round might wait for ever for a usable one.
            await self._node.exchange.delete((record.key,))
        return data

    async def _counts(self, outgoing: Outgoing, snapshot: bytes) -> bool:
        """Whether this learner's stored snapshot can be merged. Checks its record and payload."""
        delta = self._node.run.fragments[outgoing.fragment].delta
        base_version = self._node.run.schedule.version(outgoing.round) - 1
        digest, run_id = self._node.run.digest, self._node.exchange.run_id
        try:
            record = SnapshotRecord.from_bytes(snapshot)
            expect_key(record, layout.snapshot_key(outgoing.round, self._node.learner))
            if judge(record, digest=digest, base_version=base_version, run_id=run_id) is not None:
                return False
            return await self._node.exchange.fetch(record.payload, delta) is not None
        except ProtocolError:  # the existing snapshot is unreadable
            return False

    async def _seal(self, outgoing: Outgoing, delta: Delta) -> Sealed:
        """Compress the delta if this node does that, and hash it."""
        layout_ = self._node.run.fragments[outgoing.fragment].delta
        key_of = partial(layout.snapshot_blob_key, outgoing.round, self._node.learner)
        return await self._node.exchange.seal(Sealing(delta.buffer, layout_), key_of)

    def _make_delta(self, outgoing: Outgoing) -> Delta:
        """Wait for the parameters' copy, then compute the delta. Runs on a worker thread."""
        outgoing.ready()
        delta = make_delta(self._node, outgoing, keep=bool(self._carry))
        return replace(delta, metrics=_means(outgoing.metrics))

    # Fetching commits

    async def _fetch_all(self) -> None:
        while True:
            changed = self._node.watch.changed.next
            try:
                await self._fetch_new()
            except Exception as error:
                self._failures.failed("fetch", error)
                self._handoff.unreadable = self._node.watch.next_round - 1
                is_counted = isinstance(error, PayloadCorrupt)  # ``TRIES`` limits those downloads
            else:
                self._failures.worked("fetch")
                self._handoff.unreadable = -1
                await changed.wait()
                continue
            watch = self._node.watch
            pause = 0.0 if is_counted else self._failures.pause("fetch", watch.poll_interval)
            await watch.wait_past(watch.next_round, pause)

    @property
    def cannot_fetch(self) -> bool:
        """Whether the last fetch failed for a reason other than an outage. Safe on any thread."""
        return self._failures.is_failing("fetch")

    async def bring_newest(self) -> Exception | None:
        """Poll for commits a last time, with a few retries, and post the new ones.

        Returns the error of the last attempt, or else the error of a skipped commit, or else None.
        The caller raises it after applying the commits that could be read.
        """
        failed: Exception | None = None
        self._posted |= dict.fromkeys(self._left_out, -1)  # retry the skipped commits
        self._tries = {}
        for _ in range(TRIES):
            failed = None
            for work in (self._node.watch.progress.read_next, self._fetch_new):
                try:
                    await work()
                except Exception as error:
                    failed = failed or error
                    self._failures.failed("fetch", error)
            if failed is None and not self._fresh():
                break
            await self._node.clock.sleep(min(self._node.watch.poll_interval, 1.0))
        return failed or next(iter(self._left_out.values()), None)

    def _fresh(self) -> list[RoundRecord]:
        """The newest commit of each fragment, oldest first, without those already posted."""
        newest = filter(None, map(self._node.watch.progress.newest, self._posted))
        return sorted(filter(self._is_new, newest), key=lambda record: record.round)

    def _is_new(self, record: RoundRecord) -> bool:
        """Whether the commit has yet to be posted. Two tasks may fetch the same commit."""
        return record.round > self._posted[record.fragment]

    async def _fetch_new(self) -> None:
        """Post the newest commit of each fragment, unless the learner already has it.

        An unreadable commit is skipped after a few tries. Otherwise the other nodes would wait for
        this learner forever. After a skip, the learner's next snapshot of that fragment is based on
        an outdated version.
        """
        unreadable = ""
        for record in self._fresh():
            if self._node.watch.progress.newest(record.fragment) is not record:
                continue  # superseded during an earlier fetch; the new commit wakes this task again
            if not await self._node.watch.confirm_run():
                return
            try:
                payload = await self._versions.theta(record)
            except PayloadCorrupt as error:  # keep only the text: the traceback holds the payload
                unreadable = unreadable or str(error)
                if not self._is_new(record):
                    continue
                if not self._was_last_try(record.round):
                    break  # a later commit would let the learner publish from a stale anchor
                self._left_out[record.fragment] = PayloadCorrupt(str(error))
                self._post(Arrival(record, None, {}))
                continue
            if payload is None:
                continue  # a newer commit has replaced it, and the next poll finds that one
            # Post first, so that the learner does not wait for the disk.
            await self._versions.set_aside(await self._deliver(record, payload))
        if unreadable:
            raise PayloadCorrupt(unreadable)

    async def _deliver(self, record: RoundRecord, payload: Payload) -> Version:
        """Stage a commit for the model and post it."""
        if (scratch := self._node.scratch) is not None:
            if self._handoff.arrivals:  # training has paused, and commits would pile up in memory
                await scratch.set_aside(payload)
            if self._carry and all(p.learner != self._node.learner for p in record.participants):
                # The commit lacks this learner, so the anchor is the origin of its steps.
                await scratch.page_in(self._aligned[record.fragment].payload.buffer)
        version, arrival = await self._node.offload(self._stage, record, payload)
        await self.blanks.prepare(max(record.round, self._newest_posted()))
        if self._is_new(record):
            self._versions.put(record.fragment, version)
            self._post(arrival)
            self._left_out.pop(record.fragment, None)
        return version

    def _stage(self, record: RoundRecord, payload: Payload) -> tuple[Version, Arrival]:
        """Put a commit's arrays on the model's devices. Runs on a worker thread."""
        arrays = payload_arrays(self._node.backend, payload)
        version, staged = Version(record.version, payload, arrays), self._parameters.stage(arrays)
        # A skipped commit may have merged this learner's steps, so carrying could count them twice.
        origin = None
        if record.fragment not in self._left_out:
            origin = self._origins.stage(record, is_flushing=self._handoff.is_flushing)
        return version, Arrival(record, version, staged, origin, self._origins.merged_steps(record))

    def _was_last_try(self, number: int) -> bool:
        """Count a failed read of a commit; return whether to skip the commit."""
        oldest = min(self._posted.values())
        tries = {one: count for one, count in self._tries.items() if one > oldest}
        self._tries = tries | {number: tries.get(number, 0) + 1}
        return self._tries[number] >= TRIES

    def _newest_posted(self) -> int:
        return max(self._posted.values())

    def _post(self, arrival: Arrival) -> None:
        """Queue an arrival for the learner, replacing any older one of the same fragment."""
        arrivals = self._handoff.arrivals
        for older in tuple(arrivals) if arrival.version is not None else ():
            if older.record.fragment == arrival.record.fragment:
                try:
                    arrivals.remove(older)
                except ValueError:  # the learner took it just now
                    break
        arrivals.append(arrival)
        self._posted[arrival.record.fragment] = arrival.record.round
        self._tell()
        self.woken.set()  # the arrival may change which round is next


def _means(metrics: Mapping[str, tuple[Any, int]]) -> Metrics:
    """The mean of each metric, None if it is not finite. Waits for sums on a device."""
    means = {name: float(total) / count for name, (total, count) in sorted(metrics.items())}
    return tuple((name, mean if math.isfinite(mean) else None) for name, mean in means.items())
