"""The training half of a node: counts steps, takes snapshots, and writes commits into the model.

Everything here runs on the training thread, without I/O or an event loop. The module ``due``
decides when to publish. If nothing is due, ``step`` only reads a clock and updates its counters.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from time import monotonic, perf_counter
from typing import NamedTuple

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.schedule import Schedule, least_gap
from gradientmail.backend.base import Parameters
from gradientmail.errors import SessionClosed
from gradientmail.events import Aligned, ClosingWaits, ParametersNotFinite
from gradientmail.handoff import Arrival, Blank, Handoff, Outgoing, Version
from gradientmail.training.counts import Counts
from gradientmail.training.due import NEVER, Standing, due_at, enough_others, next_round
from gradientmail.training.metrics import add_metrics
from gradientmail.training.step_time import DECAY, EARLY_STEPS, UNUSUAL_STEPS, early_average

LATE_SHARE = 2
"""The warmup never shortens the interval between a fragment's snapshots below this multiple of the
delay from a snapshot to its commit. Both are counted in steps. The reason is that a learner loses
part of the steps that it makes during that delay."""
LATE_DECAY = 0.3
"""Weight of the newest commit in the moving average of the steps from a snapshot to its commit."""
LONGEST_WAIT = 5.0
"""One short wait of ``close`` counts as this many seconds at most. If it took longer, the process
was suspended, and has had no chance to see a commit."""
WARN_SHARE = 0.2
"""``close`` warns once it has waited this share of its timeout for a commit. It does not warn
sooner because healthy rounds may take many seconds."""


class Outlook(NamedTuple):
    """The state of the run that a training loop may act on."""

    rounds_seen: int = -1
    live: int = 1
    stopping: bool = False


class Learner:
    """The training thread's state. Made and used by that thread alone."""

    _is_acting = _has_left = _is_held = False
    saved_at: tuple[int, tuple[int, ...]] = (-1, ())
    """The local step of the last ``state_dict``, and the numbers of its versions."""
    _settled: tuple[Version, ...] = ()
    """The final versions, if the session was closed during a call. The call writes them into the
    model before it returns."""

    def __init__(
        self,
        parameters: Parameters,
        versions: list[Version],
        *,
        learner: str,
        rounds_seen: int,
        algorithm: DiLoCo,
        schedule: Schedule,
        handoff: Handoff,
        make_blank: Callable[[int], Blank],
        carry: float = 0.0,
        poll_interval: float = 0.0,
        now: Callable[[], float] = perf_counter,
    ) -> None:
        """``versions`` are the model's anchors; ``carry`` is the share of steps to keep."""
        fragments = len(versions)
        self._parameters, self._handoff = parameters, handoff
        self.versions = versions
        """The anchors: for each fragment, the commit last written into the model."""
        self._learner, self._algorithm, self._schedule = learner, algorithm, schedule
        self._make_blank, self._carry = make_blank, carry
        self._poll_interval, self._now = poll_interval, now
        self.rounds_seen = rounds_seen
        self.local_step = self.resumed_at = 0
        """The total steps so far, and the step at which this session resumed."""
        self._tokens = 0
        # A fragment's counts are the totals minus these bases, so a step updates only two totals.
        self._base_steps = [0] * fragments
        self._base_tokens = [0] * fragments
        self._overwritten_at = [0] * fragments
        self.missed, self.overrun, self.spoiled = ([0] * fragments for _ in range(3))
        """By fragment, steps dropped by commits without this learner, with it, and by repairs."""
        self.newly_missed = [0] * fragments
        """Like ``missed``, without the steps that a checkpoint restored."""
        self._last_published = self._furthest = -1
        """The last published round, and the highest one ever. A repair lowers only the former."""
        self._published_at = 0
        self._published: tuple[tuple[int, int], ...] = ()
        """The round and local step of the last ``in_flight`` snapshots."""
        self._put_back: tuple[int, tuple[str, ...]] | None = None
        """At the last repair: the newest round seen, and the tensors that were not finite."""
        self._sending: Outgoing | None = None
        """Holds a snapshot between copying and posting, so that Ctrl-C cannot lose it."""
        self._step_seconds = self._waited = self._busy = 0.0
        self._began = self._entered = self._now()
        self._metrics: dict[str, tuple[object, int]] = {}
        self._late = 0.0
        """The moving average of the steps from a snapshot to its commit."""
        self._act_at: float = min(2, self._due_at())

    # Every step

    def step(self, samples: int, acts: bool = True) -> None:
        """Count one optimizer step over ``samples`` samples; align and publish when it is time.

        A node of several ranks passes ``acts=False``, and calls ``act`` when the ranks meet.
        """
        entered = self._now()
        since, steps = entered - self._entered, self.local_step - self.resumed_at
        if steps >= EARLY_STEPS:
            if since > UNUSUAL_STEPS * self._step_seconds:
                self._handoff.pause = entered, since
            self._step_seconds += DECAY * (since - self._step_seconds)
        else:
            self._step_seconds = early_average(
                self._step_seconds, since, steps=steps, resumed_at=self.resumed_at
            )
        self._entered = entered
        self._tokens += samples
        self.local_step += 1
        if (self.local_step >= self._act_at or self._handoff.news) and acts:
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
        return self.local_step >= self._act_at

    def act(self) -> None:
        """Align and publish, as a part of the step that was counted last."""
        if not self._tokens:
            raise ValueError("samples was 0 on all ranks; each sample must be counted by one rank")
        entered = self._entered
        try:
            self._is_acting = True
            if not self._has_left:
                self._act()
            self._write(self._settled)  # after a close, ``_act`` may have written an older commit
        finally:
            self._is_acting = False
            if self._has_left:
                self.let_go()
        self._busy += self._now() - entered

    def add_samples(self, samples: int) -> None:
        """Add the samples that other ranks had in the steps counted so far."""
        self._tokens += samples

    def note(self, metrics: Mapping[str, object]) -> None:
        """Add numbers that belong to the next step; the next snapshot reports their means."""
        add_metrics(self._parameters, self._metrics, metrics)

    def outlook(self) -> Outlook:
        """The state of the run now."""
        stop, seen = self._handoff.stop_round, self.rounds_seen
        return Outlook(seen, max(self._handoff.live, 1), stop is not None and seen >= stop)

    def gap(self) -> int:
        """Steps from the last published round to the next one, at the present pace."""
        return self._schedule.gap(next_round(self._standing()), self._least_gap())

    @property
    def step_seconds(self) -> float:
        """The moving average of the time between steps; 0 before the second step."""
        return self._step_seconds

    @property
    def was_repaired(self) -> bool:
        """Whether parameters that were not finite have been restored."""
        return self._put_back is not None

    def steps_to_count(self) -> float:
        """The steps until ``act`` is next due, at least 1. News can make it due earlier."""
        return max(self._act_at - self.local_step, 1)

    def _take_notice(self) -> None:
        """Clear the news flag, and make every step act until ``_plan`` sets a new due step.

        That way no news is lost if Ctrl-C interrupts before ``_plan`` has finished.
        """
        self._act_at = 0
        self._handoff.news = False

    def _act(self) -> None:
        self._send()
        with self._handoff.copying():
            self.take_news()
            if self.local_step >= self._due_at():
                self._publish(final=False)
        overlap_steps = self._algorithm.overlap_steps
        if overlap_steps is not None:
            self._wait_for_overlap(overlap_steps)
        self._plan()

    def _plan(self) -> None:
        """Decide at which step to act next."""
        overlap_steps = self._algorithm.overlap_steps
        due = self._due_at()
        self._post_pace(due)
        if self.local_step < EARLY_STEPS:  # the next step may change the pace
            due = min(due, self.local_step + 1)
        self._act_at = due if overlap_steps is None else min(due, self._waits_at(overlap_steps))

    def take_news(self) -> None:
        """Make the requested repairs and apply new commits. If the loop failed, raise its error."""
        try:
            self._take_notice()
            self._take_all(self._handoff)
        except BaseException:  # also Ctrl-C, after which a notebook may train on
            self._handoff.news = True
            raise

    def _take_all(self, handoff: Handoff) -> None:
        if handoff.failure is not None:
            raise handoff.failure
        while (repair := next(iter(tuple(handoff.repairs)), None)) is not None:
            self._repair(*repair)
            with contextlib.suppress(ValueError):  # afterwards, so that Ctrl-C cannot lose it
                handoff.repairs.remove(repair)
        while (arrival := next(iter(tuple(handoff.arrivals)), None)) is not None:
            # It stays queued until it is in the model, so that Ctrl-C cannot lose it. If the loop
            # replaces it meanwhile, the newer one comes next.
            self._align(arrival)
            with contextlib.suppress(ValueError):
                handoff.arrivals.remove(arrival)

    # Publishing

    def _standing(self) -> Standing:
        return Standing(
            local_step=self.local_step,
            rounds_seen=self.rounds_seen,
            last_published=self._last_published,
            published_at=self._published_at,
            overwritten_at=tuple(self._overwritten_at),
        )

    def _due_at(self) -> float:
        standing = self._standing()
        number, others = self._handoff.others
        closing = number == next_round(standing) and others >= enough_others(
            self._algorithm.quorum_size, self._handoff.live
        )
        in_flight, least = self._algorithm.in_flight, self._least_gap()
        due = due_at(standing, self._schedule, in_flight, closing=closing, least=least)
        return max(due, self._held_back_until(next_round(standing)))

    def _held_back_until(self, number: int) -> float:
        """The first local step at which round ``number`` may be published, given a stop request.

        Only the round after the stop round is held back. It is due ``sync_every`` steps after this
        learner has applied the stop round's commit. So all nodes that leave within those steps end
        with the same model. A node that stays longer resumes the exchange.
        """
        last = self._handoff.stop_round
        if last is None or number != last + 1:
            return 0
        if self.rounds_seen < last:
            return NEVER
        return self._overwritten_at[self._schedule.fragment(last)] + self._schedule.sync_every

    def _least_gap(self) -> float:
        """The shortest usable gap between rounds, in steps.

        With a shorter gap, too many steps would be lost, or rounds would come faster than polls.
        """
        late = LATE_SHARE * self._late / self._schedule.fragments
        step_seconds = self._step_seconds if self.local_step >= EARLY_STEPS else None
        return max(late, least_gap(self._poll_interval, step_seconds))

    def _publish(self, *, final: bool) -> None:
        number = next_round(self._standing())
        fragment = self._schedule.fragment(number)
        started = perf_counter()
        self._handoff.step_seconds = self._step_seconds  # the round's grace is computed from it
        self._handoff.publishing = number  # set first, or the loop would replace the blank
        blank = self._handoff.blanks.pop(fragment, None) or self._make_blank(fragment)
        ready, metrics = self._parameters.snapshot(blank.arrays, self._metrics)
        may_be_pause = not final and self.local_step < min(EARLY_STEPS, self.gap())
        self._sending = Outgoing(
            round=number,
            fragment=fragment,
            local_step=self.local_step,
            steps=self.local_step - self._base_steps[fragment],
            tokens=self._tokens - self._base_tokens[fragment],
            rounds_seen=self.rounds_seen,
            step_seconds=0.0 if may_be_pause else self._step_seconds,
            final=final,
            anchor=self.versions[fragment],
            blank=blank,
            ready=ready,
            started=started,
            metrics=metrics,
        )
        self._metrics = dict[str, tuple[object, int]]()
        self._send()

    def _send(self) -> None:
        """Post the pending snapshot. If Ctrl-C causes a second post, the courier ignores it."""
        outgoing = self._sending
        if outgoing is None:
            return
        pair = (outgoing.round, outgoing.local_step)
        if pair not in self._published:
            self._published = (*self._published, pair)[-self._algorithm.in_flight :]
        self._last_published, self._published_at = pair
        self._furthest = max(self._furthest, self._last_published)
        self._handoff.post(outgoing)
        self._sending = None

    def _post_pace(self, due: float) -> None:
        """Give the loop the next round and the seconds until it is due at the present pace.

        Other learners' snapshots can make that round due sooner.
        """
        self._handoff.step_seconds = self._step_seconds
        self._handoff.exchange_share = self._busy / max(self._entered - self._began, 1e-9)
        standing = self._standing()
        number = next_round(standing)
        steps = due - max(
            self.local_step, standing.overwritten_at[self._schedule.fragment(number)] + 1
        )
        wanted = number if math.isfinite(steps) else None
        self._handoff.due_seconds = steps * self._step_seconds if wanted is not None else 0.0
        if self._handoff.waits_for != wanted:
            self._handoff.waits_for = wanted
            self._handoff.wake()

    # Aligning

    def _align(self, arrival: Arrival) -> None:
        record, mixing = arrival.record, self._algorithm.mixing
        fragment = record.fragment
        for number, at in self._published:
            if number == record.round:
                self._late += LATE_DECAY * (self.local_step - at - self._late)
        mine = next((part for part in record.participants if part.learner == self._learner), None)
        if arrival.version is None:  # unreadable, but the steps that it merged must not count again
            self._base_steps[fragment] += mine.steps if mine else 0
            self._base_tokens[fragment] += mine.tokens if mine else 0
            self.rounds_seen = max(self.rounds_seen, record.round)
            return
        # Use the origin only once. If Ctrl-C makes this method run again, the model may already
        # hold the commit.
        origin, arrival.origin = arrival.origin, None
        taken, kept = (mine.steps, mine.tokens) if mine else (0, 0), mixing
        if origin is not None and origin.anchor is self.versions[fragment]:
            taken = origin.steps, origin.tokens
            carried = self._parameters.carry_over(arrival.staged, origin.staged, self._carry)
            kept = self._carry if carried else 0.0
        else:
            self._parameters.apply(arrival.staged, mixing=mixing)
        self.versions[fragment] = arrival.version
        left_steps = max(self.local_step - self._base_steps[fragment] - taken[0], 0)
        left_tokens = max(self._tokens - self._base_tokens[fragment] - taken[1], 0)
        steps, tokens = math.floor(kept * left_steps), math.floor(kept * left_tokens)
        if kept and not mixing:  # round so that the tokens per step stay the same
            tokens = left_tokens * steps // max(left_steps, 1)
        if mine is None:
            missed = max(left_steps - steps - (arrival.merged - taken[0]), 0)
            self.missed[fragment] += missed
            self.newly_missed[fragment] += min(missed, self.local_step - self.resumed_at)
        else:
            self.overrun[fragment] += left_steps - steps
        self._base_steps[fragment] = self.local_step - steps
        self._base_tokens[fragment] = self._tokens - tokens
        self._overwritten_at[fragment] = self.local_step
        self.rounds_seen = max(self.rounds_seen, record.round)  # a retried commit arrives late
        self._handoff.announce(
            Aligned(
                round=record.round,
                fragment=fragment,
                version=record.version,
                steps_replaced=left_steps,
                waited_seconds=self._waited,
            )
        )

    def _repair(self, number: int, at: int, found: tuple[str, ...]) -> None:
        """Restore every fragment that is not finite from its anchor, and publish the round again.

        All such fragments are restored at once, because the next backward pass would spread a
        single NaN everywhere.

        ``found`` names the tensors that were not finite in the snapshot of round ``number``, taken
        at step ``at``. These names are ignored if that snapshot predates the last repair. If
        ``found`` is empty, the snapshot's delta could not be computed. A new snapshot is then due
        at once, because the round might never close without one.
        """
        fresh = (number, at) in self._published
        sick = set(self._parameters.not_finite())
        bad = sick | (set(found) if fresh else set())
        for fragment, version in enumerate(self.versions):
            if bad & version.arrays.keys():
                self._parameters.apply(self._parameters.stage(version.arrays))
                self.versions[fragment] = replace(version)  # a new object: see ``Origin.anchor``
                self.spoiled[fragment] += self.local_step - self._base_steps[fragment]
                self._base_steps[fragment] = self.local_step
                self._base_tokens[fragment] = self._tokens
                self._overwritten_at[fragment] = self.local_step
        self._last_published = self._handoff.publishing = min(self._last_published, number - 1)
        for pair in [pair for pair in self._published if pair[0] >= number]:
            self._published = tuple(other for other in self._published if other != pair)
            if not found:
                self._published_at = min(self._published_at, pair[1] - self._schedule.gap(pair[0]))
        if bad:
            # Report at once: the user must reset NaN optimizer state before the next step.
            tensors, beyond = tuple(sorted(bad)), tuple(sorted(bad - sick))
            put_back = self.rounds_seen, tensors
            event = ParametersNotFinite(
                tensors=tensors,
                round=number,
                beyond=beyond,
                again=put_back == self._put_back,
                local_buffers=self._parameters.local_buffers,
                averaged=tuple(name for name in tensors if name in self._parameters.averaged),
            )
            self._put_back = put_back
            self._handoff.announce_in_step(event)

    # Saving and resuming

    def counts(self) -> Counts:
        """The counters now."""
        return Counts(
            local_step=self.local_step,
            since_published=self.local_step - self._published_at,
            step_seconds=self._step_seconds,
            steps=tuple(self.local_step - base for base in self._base_steps),
            tokens=tuple(self._tokens - base for base in self._base_tokens),
            trained=tuple(self.local_step - at for at in self._overwritten_at),
        )

    def undisturbed[T](self, work: Callable[[], T]) -> T:
        """Call ``work``, which uses the model and the anchors.

        If a signal handler closes the session meanwhile, ``work`` has seen or left a mix of local
        and committed parameters. This then restores the commit, and raises ``SessionClosed``.
        """
        was_held = self._is_held
        try:
            self._is_held = True
            try:
                result = work()
                if not self._has_left:
                    return result
            except Exception:
                if not self._has_left:
                    raise
            self._write(self._settled)
            raise SessionClosed("a signal handler closed the session during this call")
        finally:
            self._is_held = was_held
            if self._has_left:
                self.let_go()

    def keeps_steps(self) -> bool:
        """Whether applying a commit may leave some local steps in a fragment."""
        return bool(self._algorithm.mixing or (self._carry and self.local_step))

    def resume(self, counts: Counts) -> None:
        """Restore ``counts``. Call it before the first step.

        Rounds in flight are forgotten: their snapshots may never have been uploaded. The learner
        publishes the first uncommitted round next. If the mailbox already holds its snapshot for
        that round, the stored snapshot is used.
        """
        self._published_at = counts.local_step - counts.since_published
        self._tokens = max(counts.tokens, default=0)
        self._base_steps = [counts.local_step - steps for steps in counts.steps]
        self._base_tokens = [self._tokens - tokens for tokens in counts.tokens]
        self._overwritten_at = [counts.local_step - trained for trained in counts.trained]
        self._step_seconds = counts.step_seconds
        self._act_at = 0
        self.local_step = self.resumed_at = counts.local_step  # last: a handler may flush before

    # Waiting

    def _waits_at(self, overlap_steps: int) -> float:
        """The local step at which ``step`` starts to wait; infinity if no round is in flight."""
        sent = (at for number, at in self._published if number > self.rounds_seen)
        return min(sent, default=NEVER) + overlap_steps

    def is_ahead(self, overlap_steps: int) -> bool:
        """Whether a round published ``overlap_steps`` or more steps ago is still in flight."""
        return self.local_step >= self._waits_at(overlap_steps)

    def _wait_for_overlap(self, overlap_steps: int) -> None:
        """Wait while a round published ``overlap_steps`` or more steps ago is in flight."""
        try:
            while self.is_ahead(overlap_steps) and not self._has_left:
                began = self._now()
                self._handoff.wait(1.0)
                self._waited += self._now() - began
                with self._handoff.copying():
                    self.take_news()
        finally:  # also after Ctrl-C, or the waiting time would count twice
            waited, self._waited = self._waited, 0.0
            self._entered += waited  # the time between steps excludes waiting

    # Leaving

    def in_flight(self) -> tuple[int, ...]:
        """The rounds that this learner published and whose commits the model lacks."""
        return tuple(number for number, _ in self._published if number > self.rounds_seen)

    def leave(self, patience: Callable[[], float]) -> tuple[int, ...]:
        """Publish final snapshots if ``flush_on_close`` is set, and wait for all rounds in flight.

        If no commit arrives for ``patience()`` seconds, gives up and returns the missing rounds.
        """
        self._handoff.is_copying = False  # a signal handler may have interrupted a step
        self._send()
        waited, seen = 0.0, self.rounds_seen
        flush, last = self._algorithm.flush_on_close, self._furthest
        remaining, finals = len(self.versions) if flush else 0, set[int]()
        if flush:
            self._carry = 1.0 if self._carry else 0.0  # the final snapshots must include every step
            self._handoff.is_flushing = True
            self.take_news()  # or final snapshots would be spent on rounds that have closed
        told = False
        while True:
            again = {number for number in finals if number > self._last_published}
            remaining, finals = remaining + len(again), finals - again  # their snapshots were lost
            while (
                remaining or next_round(self._standing()) <= last
            ) and self.local_step >= self._final_due():
                self._publish(final=flush)
                if flush:
                    remaining = max(remaining - 1, 0)
                    finals.add(self._last_published)
            if not self.in_flight():
                return ()
            began = monotonic()
            self._handoff.wait(0.5)
            self.take_news()
            waited += min(monotonic() - began, LONGEST_WAIT)
            if self.rounds_seen != seen:
                waited, seen = 0.0, self.rounds_seen
            missing = self.in_flight()
            if waited > patience():
                return missing
            if waited > WARN_SHARE * patience() and missing and not told:
                told = True
                unread = missing[0] <= self._handoff.unreadable
                event = ClosingWaits(rounds=missing, at_most_seconds=patience(), unreadable=unread)
                self._handoff.announce(event)

    def _final_due(self) -> float:
        standing = self._standing()
        if self._algorithm.flush_on_close and self._carry:  # carried steps also count as training
            standing = replace(standing, overwritten_at=tuple(self._base_steps))
        return due_at(standing, self._schedule, self._algorithm.in_flight, closing=True)

    def let_go(self) -> None:
        """Release all buffers and the model; only ``rounds_seen`` and the counts stay usable.

        A signal handler or a callback may close the session inside a step. That step still needs
        the buffers, and releases them at its end.
        """
        self._has_left = True
        if not (self._is_acting or self._is_held):
            self.versions = list[Version]()
            self._sending, self._settled = None, ()
            self._parameters.let_go()

    def settle(self) -> None:
        """Set the model to the newest committed version that this node holds of each fragment."""
        self._write(self.versions)
        if self._is_acting or self._is_held:
            self._settled = tuple(self.versions)

    def _write(self, versions: Iterable[Version]) -> None:
        for version in versions:
            self._parameters.apply(self._parameters.stage(version.arrays))
