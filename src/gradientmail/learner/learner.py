"""The training half of a node: counts steps, takes snapshots, and writes commits into the model.

Everything here runs on the training thread, without I/O or an event loop. ``timing.due``
decides when to publish. If nothing is due, ``step`` only updates two counters.
"""

import contextlib
import math
import secrets
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import replace
from time import perf_counter, thread_time
from typing import NamedTuple

from gradientmail.algorithm.rate_factor import RateFactor
from gradientmail.backend.base import Parameters
from gradientmail.events import Aligned, ParametersNotFinite, StopIgnored
from gradientmail.exchange.records import RoundRecord
from gradientmail.learner.counts import Counts
from gradientmail.learner.handoff import (
    Arrival,
    Handoff,
    Origin,
    Outgoing,
    PublishPlan,
    Repair,
    SnapshotBuffer,
    Version,
    rounds_held,
)
from gradientmail.learner.length import Length
from gradientmail.learner.metrics import add_metrics
from gradientmail.learner.step_time import LoopMeter, StepTime
from gradientmail.run import Fragment, Run
from gradientmail.timing.due import (
    NEVER,
    PublishCounters,
    SnapshotTimer,
    due_at,
    enough_others,
    held_back_until,
    next_round,
)

OVERRUN_STEPS = 100
"""A learner warns once it has made so many steps after the run's end."""
SEED_BITS = 31
"""NumPy's global generator takes 32 bits, and scripts add a rank or an epoch to their seed."""


class Outlook(NamedTuple):
    """The state of the run that a training loop may act on."""

    rounds_seen: int = -1
    live: int = 1
    stopping: bool = False
    samples_seen: int = 0
    signal: int | None = None
    progress: float | None = None
    seed: int = 0
    rate_factor: float = 1.0


def _work_off[T](entries: deque[T], apply: Callable[[T], None]) -> None:
    """Apply all queued entries. Each stays queued until then, so that Ctrl-C cannot lose it."""
    while waiting := tuple(entries):  # a copy, since the loop may remove an entry at any moment
        entry = waiting[0]
        del waiting  # or it would keep replaced commits alive
        apply(entry)
        with contextlib.suppress(ValueError):  # the loop has replaced it meanwhile
            entries.remove(entry)


class Learner:
    """The training thread's state. Made and used by that thread alone."""

    def __init__(
        self,
        parameters: Parameters,
        run: Run,
        handoff: Handoff,
        *,
        name: str,
        make_buffer: Callable[[Fragment], SnapshotBuffer],
        carry: float = 0.0,
        poll_interval: float = 0.0,
        now: Callable[[], float] = perf_counter,
        cpu_time: Callable[[], float] = thread_time,
        blocks: bool = True,
    ) -> None:
        """The model holds the handoff's anchors. Unless it ``blocks``, the caller must wait."""
        self._parameters = parameters
        self._run = run
        self._handoff = handoff
        self._algorithm = run.algorithm
        self._schedule = run.schedule
        self.name = name
        self._make_buffer = make_buffer
        self._carry = run.carry(carry)
        self._timer = SnapshotTimer(run.timing, poll_interval, now)
        self._now = now
        self._cpu_time = cpu_time
        self._blocks = blocks
        self._handoff.rounds_seen = rounds_held(handoff.anchors)
        self._length = Length(run.algorithm.total_samples, handoff.samples)
        self.rate_factor = RateFactor(run.algorithm.rate_factor, len(run.fragments))
        self.seed = secrets.randbits(SEED_BITS)
        self._is_flushing = False
        self._ended_at: float | None = None
        """The step at which the run was first found ended; infinity after the warning."""
        self.counts = Counts(len(run.fragments))
        handoff.counts = self.counts
        handoff.length = self._length
        self.step_time = StepTime()
        self.published_at = 0
        """The step of the last snapshot. Of a burst the first counts, even if the rest was late."""
        self._last_published = -1
        """The last published round. A repair lowers it."""
        self._highest_published = -1
        """The highest round that was ever published."""
        self._published: tuple[tuple[int, int], ...] = ()
        """The round and step of the last ``in_flight`` snapshots."""
        self._finals: set[int] = set()
        """The rounds of the final snapshots."""
        self._last_repair: tuple[int, tuple[str, ...]] | None = None
        """At the last repair: the newest round seen, and the tensors that were not finite."""
        self._sending: Outgoing | None = None
        """Holds a snapshot between copying and posting, so that Ctrl-C cannot lose it."""
        self._began = now()
        self._busy = 0.0
        """The seconds that all calls of ``act`` have taken."""
        self._waited = 0.0
        """The seconds for which the present step has waited for a commit."""
        self._metrics: dict[str, tuple[object, int]] = {}
        self._sent_metrics: Mapping[str, tuple[object, int]] = {}
        self._loop_meter = LoopMeter()
        self._checks_steps = type(parameters).check_step is not Parameters.check_step
        self._act_at: float = 0
        """The step at which ``step`` next has work to do, unless news comes first."""
        self._users = 0
        """The calls that are using the model. A signal handler may interrupt one with another."""
        self._settled: tuple[Version, ...] = ()
        self.has_left = False

    @property
    def rounds_seen(self) -> int:
        """The newest round whose commit the model holds."""
        return self._handoff.rounds_seen

    @property
    def signal(self) -> int | None:
        """The signal of ``stop_on`` that has come, if any."""
        return self._handoff.signal

    # Every step

    def step(self, samples: int, acts: bool = True) -> None:
        """Count one optimizer step over ``samples`` samples; align and publish when it is time.

        A node of several ranks passes ``acts=False``, and calls ``act`` when the ranks meet.
        """
        if self._checks_steps:
            self._parameters.check_step()
        counts = self.counts
        counts.tokens += samples
        counts.step += 1
        if (counts.step >= self._act_at or self._handoff.news) and acts:
            self.act()

    def needs_model(self) -> bool:
        """Whether ``act`` has work to do.

        If news merely moves the step at which the next round is due, this method handles it itself.
        """
        handoff = self._handoff
        if handoff.news:
            self._take_notice()
            if handoff.arrivals or handoff.repairs or handoff.failure is not None:
                handoff.news = True
                return True
            self._plan()
        return self.counts.step >= self._act_at

    def act(self) -> None:
        """Align and publish, as a part of the step that was counted last."""
        if not self.counts.tokens:
            raise ValueError("samples was 0 on all ranks; each sample must be counted by one rank")
        with self.using_model():
            self._parameters.finish_steps()
            entered = self._now()
            if not self.step_time.is_settled:
                self.step_time.mark(self.counts.step, entered)
            self._send()
            with self._handoff.copying():
                self.take_news()
                while not self.has_left and self.counts.step >= self._due_at():
                    self.step_time.mark(self.counts.step, entered)
                    self._publish(final=False)
            while self._blocks and self.is_ahead() and not (self.has_left or self.signal):
                began = self._now()
                self._handoff.wait(1.0)
                self.note_wait(self._now() - began)
                with self._handoff.copying():
                    self.take_news()
            self._check_overrun()
            self._plan()
        self._busy = self._busy + self._now() - entered
        self._waited = 0.0

    def add_samples(self, samples: int) -> None:
        """Add the samples that other ranks had in the steps counted so far."""
        self.counts.tokens += samples

    def note(self, metrics: Mapping[str, object]) -> None:
        """Add numbers that belong to the next step; the next snapshot reports their means."""
        add_metrics(self._parameters, self._metrics, metrics)

    def outlook(self) -> Outlook:
        """The state of the run now."""
        handoff = self._handoff
        return Outlook(
            rounds_seen=handoff.rounds_seen,
            live=max(handoff.live, 1),
            stopping=handoff.is_stopping(),
            samples_seen=self._length.committed,
            signal=handoff.signal,
            progress=handoff.progress(),
            seed=self.seed,
            rate_factor=self.rate_factor.at(self.counts.step),
        )

    def _check_overrun(self) -> None:
        if not self._handoff.has_ended():
            self._ended_at = None
        elif self._ended_at is None:
            self._ended_at = self.counts.step
        elif self.counts.step - self._ended_at >= OVERRUN_STEPS:
            overrun = int(self.counts.step - self._ended_at)
            self._ended_at = NEVER
            self._handoff.announce(StopIgnored(steps=overrun))

    def gap(self) -> int:
        """Steps from the last published round to the next one, at the present pace."""
        return self._schedule.gap(next_round(self._counters()), self._least_gap())

    @property
    def step_seconds(self) -> float:
        """The usual time of a step; 0 while that is unknown."""
        return self.step_time.seconds

    def steps_to_count(self) -> float:
        """The steps until ``act`` is next due, at least 1. News can make it due earlier."""
        return max(self._act_at - self.counts.step, 1)

    def _take_notice(self) -> None:
        """Clear the news flag, and make every step act until ``_plan`` sets a new due step.

        That way no news is lost if Ctrl-C interrupts before ``_plan`` has finished.
        """
        self._act_at = 0
        self._handoff.news = False

    def _plan(self) -> None:
        """Decide at which step to act next, and tell the loop when the next round is due."""
        handoff = self._handoff
        step = self.counts.step
        step_seconds = self.step_time.seconds
        due = self._due_at()
        round_number = next_round(self._counters())
        trained_at = self.counts.fragments[self._schedule.fragment(round_number)].overwritten_at + 1
        plan = PublishPlan(step_seconds=step_seconds)
        old_plan = handoff.plan
        if math.isfinite(due):
            plan = PublishPlan(
                round_number, (due - max(step, trained_at)) * step_seconds, step_seconds
            )
        handoff.plan = plan
        handoff.exchange_share = self._busy / max(self._now() - self._began, 1e-9)
        if plan.round != old_plan.round:
            handoff.wake()
        timed_at = NEVER if self.step_time.is_settled else step + 1
        self._act_at = min(due, self._waits_at(), timed_at)

    def take_news(self) -> None:
        """Make the requested repairs and apply new commits. If the loop failed, raise its error."""
        handoff = self._handoff
        try:
            self._take_notice()
            if handoff.failure is not None:
                raise handoff.failure
            _work_off(handoff.repairs, self._repair)
            _work_off(handoff.arrivals, self._align)
        except BaseException:  # also Ctrl-C, after which a notebook may train on
            handoff.news = True
            raise

    # Publishing

    def _counters(self) -> PublishCounters:
        return PublishCounters(
            rounds_seen=self.rounds_seen,
            last_published=self._last_published,
            published_at=self.published_at,
            overwritten_at=tuple(fragment.overwritten_at for fragment in self.counts.fragments),
        )

    def _due_at(self) -> float:
        if self._handoff.is_out:
            return NEVER
        counters = self._counters()
        round_number = next_round(counters)
        their_round, others = self._handoff.others
        enough = enough_others(self._algorithm.quorum_size, self._handoff.live)
        is_about_to_close = their_round == round_number and others >= enough
        closing = is_about_to_close or self._timer.shares_step(round_number)
        in_flight = self._algorithm.in_flight
        least = self._least_gap()
        due = due_at(counters, self._schedule, in_flight, closing=closing, least=least)
        if self._length.was_reached:  # the few steps before a loop notices must not reach the model
            due = max(due, self.counts.resumed_at + OVERRUN_STEPS)
        return max(due, held_back_until(counters, self._run.timing, self._handoff.stop_round))

    def _least_gap(self) -> float:
        round_number = next_round(self._counters())
        made = self.counts.step - self.published_at
        return self._timer.least_gap(round_number, made, self.step_time.seconds)

    def _publish(self, *, final: bool) -> None:
        handoff = self._handoff
        round_number = next_round(self._counters())
        fragment = self._run.fragments[self._schedule.fragment(round_number)]
        started = perf_counter()
        self._timer.published(round_number, self.step_time.seconds)
        handoff.loop_load = self._loop_meter.mark(
            self.counts.step, in_step=self._busy, wall=self._now(), cpu=self._cpu_time()
        )
        handoff.publishing = round_number  # set first, or the loop would replace the buffer
        buffer = handoff.snapshot_buffers.pop(fragment.index, None) or self._make_buffer(fragment)
        ready, metrics = self._parameters.snapshot(buffer.arrays, self._metrics)
        if self.counts.step in dict(self._published).values() and not self._is_flushing:
            metrics = self._sent_metrics  # each round of a step reports its loss
        self._sent_metrics = metrics
        steps, tokens = self.counts.unmerged(fragment.index)
        self._sending = Outgoing(
            round=round_number,
            fragment=fragment.index,
            local_step=self.counts.step,
            steps=steps,
            tokens=tokens,
            rounds_seen=self.rounds_seen,
            step_seconds=self.step_time.seconds,
            final=final,
            anchor=handoff.anchors[fragment.index],
            copy=buffer,
            ready=ready,
            started=started,
            metrics=metrics,
        )
        self._metrics = dict[str, tuple[object, int]]()
        self._send()

    def publish_ahead(self) -> None:
        """Flush without leaving, since no more steps may follow. Repeat it as commits arrive."""
        with self.using_model(), self._handoff.copying():
            try:
                self._is_flushing = True
                self.take_news()
                while self._can_publish(len(self._run.fragments)):
                    self._publish(final=False)
            finally:
                self._is_flushing = False
            self._plan()

    def _can_publish(self, in_flight: int) -> bool:
        """Whether the next round may go out now, and its fragment has been trained."""
        if self._handoff.is_out:
            return False
        counters = self._counters()
        if self._is_flushing and self._carry:  # carried steps also count as training
            bases = tuple(fragment.base_steps for fragment in self.counts.fragments)
            counters = replace(counters, overwritten_at=bases)
        return self.counts.step >= due_at(counters, self._schedule, in_flight, closing=True)

    def _send(self) -> None:
        """Post the pending snapshot. If Ctrl-C causes a second post, the publisher ignores it."""
        outgoing = self._sending
        if outgoing is None:
            return
        snapshot = (outgoing.round, outgoing.local_step)
        if snapshot not in self._published:
            self._published = (*self._published, snapshot)[-self._most_in_flight() :]
        self._last_published = outgoing.round
        if not self._timer.shares_step(outgoing.round):
            self.published_at = outgoing.local_step
        self._highest_published = max(self._highest_published, self._last_published)
        self._handoff.post(outgoing)
        self._sending = None

    # Aligning

    def _align(self, arrival: Arrival) -> None:
        """Write a commit into the model, and count which of the learner's steps it holds."""
        record = arrival.record
        fragment = record.fragment
        anchors = self._handoff.anchors
        sent_at = dict(self._published).get(record.round)
        self._timer.aligned(record, None if sent_at is None else self.counts.step - sent_at)
        own_part = record.part_of(self.name)
        taken = (own_part.steps, own_part.tokens) if own_part else (0, 0)
        merged = arrival.merged + (own_part.merged_steps if own_part else 0)
        if arrival.version is None:  # unreadable, but the steps that it merged must not count again
            self.counts.deduct(fragment, *taken)
            self._handoff.rounds_seen = max(self.rounds_seen, record.round)
            return

        # Use the origin only once. If Ctrl-C makes this method run again, the model may already
        # hold the commit.
        origin = arrival.origin
        arrival.origin = None
        if origin is not None and origin.anchor is anchors[fragment]:
            taken = origin.steps, origin.tokens
            kept_share = self._write_with_carry(arrival, origin)
        else:
            kept_share = self._algorithm.mixing
            self._parameters.apply(arrival.staged, mixing=kept_share)
        anchors[fragment] = arrival.version

        replaced = self.counts.restart(fragment, taken=taken, kept=kept_share)
        # A commit that was retried arrives after newer ones.
        self._handoff.rounds_seen = max(self.rounds_seen, record.round)
        self.counts.commit(fragment, merged, replaced)
        self._length.commit(record.samples_so_far, self.counts.tokens)
        samples = [part.tokens for part in record.participants if part.scale]
        self.rate_factor.note_round(samples, self.counts.step)
        event = Aligned(
            round=record.round,
            fragment=fragment,
            version=record.version,
            steps_replaced=replaced,
            waited_seconds=self._waited,
        )
        self._handoff.announce(event)

    def _write_with_carry(self, arrival: Arrival, origin: Origin) -> float:
        """Write a commit, plus a share of the movement since ``origin``. Return that share."""
        carry_share = self._share_to_carry(arrival.record, origin.steps)
        if not carry_share:
            self._parameters.apply(arrival.staged, mixing=0.0)
            return 0.0
        carried = self._parameters.carry_over(arrival.staged, origin.staged, carry_share)
        return carry_share if carried else 0.0  # else the backend wrote the plain commit

    def _share_to_carry(self, record: RoundRecord, merged: int) -> float:
        """How much of the steps after the ``merged`` ones stays. A flush keeps all of them."""
        if self._is_flushing:
            return 1.0
        made = self.counts.unmerged(record.fragment)[0]
        return self._run.carry_at(self._carry, record, made=made, merged=merged)

    def _repair(self, repair: Repair) -> None:
        """Restore every fragment that is not finite from its anchor, and publish the round again.

        All such fragments are restored at once, because the next backward pass would spread a
        single NaN everywhere. The tensors that ``repair`` names are ignored if its snapshot
        predates the last repair. If it names none, a new snapshot is due at once, because the round
        might never close without one.
        """
        round_number = repair.round
        anchors = self._handoff.anchors
        is_fresh = (round_number, repair.local_step) in self._published
        not_finite_now = set(self._parameters.not_finite())
        spoiled = not_finite_now | self._run.tensors_of(repair.not_finite if is_fresh else ())
        for fragment, version in enumerate(anchors):
            if spoiled & self._run.tensors_of(version.arrays):
                self._parameters.apply(self._parameters.stage(version.arrays))
                anchors[fragment] = replace(version)  # a new object: see ``Origin.anchor``
                self.counts.restart(fragment)
        self._last_published = min(self._last_published, round_number - 1)
        self._handoff.publishing = self._last_published
        for snapshot in self._published:
            sent_round, sent_at = snapshot
            if sent_round < round_number:
                continue
            self._published = tuple(other for other in self._published if other != snapshot)
            if not repair.not_finite:
                self.published_at = min(self.published_at, sent_at - self._schedule.gap(sent_round))
        if spoiled:
            # Report at once: the user must reset NaN optimizer state before the next step.
            tensors = tuple(sorted(spoiled))
            event = ParametersNotFinite(
                tensors=tensors,
                round=round_number,
                beyond=tuple(sorted(spoiled - not_finite_now)),
                again=(self.rounds_seen, tensors) == self._last_repair,
                local_buffers=self._parameters.local_buffers,
                averaged=tuple(name for name in tensors if name in self._parameters.averaged),
            )
            self._last_repair = self.rounds_seen, tensors
            self._handoff.announce_in_step(event)

    # Resuming

    def keeps_steps(self) -> bool:
        """Whether applying a commit may leave some local steps in a fragment."""
        return bool(self._algorithm.mixing or (self._carry and self.counts.step))

    def resume(self, step: int, published_at: int, rows: Sequence[tuple[int, int, int]]) -> None:
        """Go on from a checkpoint, before the first step. ``rows`` is for ``Counts.resume``.

        Rounds in flight are forgotten: their snapshots may never have been uploaded. The learner
        publishes the first uncommitted round next. If the mailbox already holds its snapshot for
        that round, the stored snapshot is used.
        """
        self.published_at = published_at
        self._act_at = 0
        self.counts.resume(step, rows)
        self._length.resume(self.counts.tokens)

    # Waiting

    def in_flight(self) -> tuple[int, ...]:
        """The rounds that this learner published and whose commits the model lacks."""
        if self._handoff.is_out:  # they may never close
            return ()
        return tuple(
            round_number for round_number, _ in self._published if round_number > self.rounds_seen
        )

    def _waits_at(self) -> float:
        """The step at which ``step`` starts to wait for a commit; infinity if it will not."""
        overlap = self._algorithm.overlap_steps
        if overlap is None or self._handoff.is_out:
            return NEVER
        sent_at = (
            step for round_number, step in self._published if round_number > self.rounds_seen
        )
        return min(sent_at, default=NEVER) + overlap

    def is_ahead(self) -> bool:
        """Whether a round published ``overlap_steps`` or more steps ago is still in flight."""
        return self.counts.step >= self._waits_at()

    def note_wait(self, seconds: float) -> None:
        """Count a wait for a commit, which is no part of the step time."""
        self._waited += seconds
        self.step_time.leave_out(seconds)

    # Leaving

    def hurry(self, signal: int) -> None:
        """The process will soon be killed: wait no more in ``step``, and flush when leaving."""
        self._handoff.signal = self.signal or signal

    def _most_in_flight(self) -> int:
        """The limit on rounds in flight. A flush sends all fragments, for others to merge later."""
        return len(self._run.fragments) if self._is_flushing else self._algorithm.in_flight

    def begin_to_leave(self) -> None:
        """Take no more steps. In a flush, commits keep all steps from now on."""
        self._handoff.is_copying = False  # a signal handler may have interrupted a step
        self._send()
        came_after_the_end = self._length.was_reached and self._highest_published < 0
        flushes = self._algorithm.flush_on_close or self.signal or self._handoff.has_queue
        if flushes and not came_after_the_end:
            self._is_flushing = True
            self.take_news()  # or final snapshots would be spent on rounds that have closed

    def publish_last(self) -> tuple[int, ...]:
        """Publish what can go out now, and return the rounds in flight. Repeat while there are any.

        That is a final snapshot of each fragment in a flush, and any snapshot that was lost.
        """
        flush = self._is_flushing
        self._finals = {
            round_number for round_number in self._finals if round_number <= self._last_published
        }
        # If a final snapshot misses its round, a queue's units stay unfinished, so try again.
        finals = len(self._run.fragments) * (2 if self._handoff.has_queue else 1)
        while True:
            is_owed = flush and len(self._finals) < finals
            is_lost = next_round(self._counters()) <= self._highest_published
            # Copies that wait for the link would only take memory.
            most = self._algorithm.in_flight if self._handoff.outbox else self._most_in_flight()
            if not ((is_owed or is_lost) and self._can_publish(most)):
                return self.in_flight()
            self._publish(final=flush)
            self._finals.add(self._last_published)

    def rounds_left(self) -> int:
        """About how many more commits a leaving learner waits for."""
        unsent = len(self._run.fragments) - len(self._finals) if self._is_flushing else 0
        return len(self.in_flight()) + max(unsent, 0)

    def settle(self) -> None:
        """Set the model to the newest committed version that this node holds of each fragment."""
        self._settled = self._settled or tuple(self._handoff.anchors)
        for version in self._settled:
            self._parameters.apply(self._parameters.stage(version.arrays))

    def release(self) -> None:
        """Release all buffers and the model; only ``rounds_seen`` and the counts stay usable."""
        self.has_left = True
        if not self._users:
            self._handoff.anchors.clear()
            self._sending = None
            self._settled = ()
            self._parameters.release_model()

    @contextlib.contextmanager
    def using_model(self) -> Generator[None]:
        """Keep the model and the anchors, even if a signal handler closes the session meanwhile.

        The interrupted call may then overwrite the last commits, so they are written again.
        """
        users = self._users
        try:
            self._users = users + 1
            yield
        finally:
            self._users = users
            if self.has_left and not users:
                if self._settled:
                    self.settle()
                self.release()
