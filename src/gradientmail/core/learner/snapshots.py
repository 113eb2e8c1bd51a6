"""Takes a node's snapshots, and remembers which of their rounds are in flight.

``due.py`` has the formulas for when the next one is due.
"""

from collections.abc import Callable
from dataclasses import replace
from time import perf_counter

from gradientmail.core.learner.due import (
    NEVER,
    PublishCounters,
    due_at,
    enough_others,
    next_round,
)
from gradientmail.core.learner.hooks import Hooks, Taken
from gradientmail.core.learner.shared_state import Outgoing, Repair, SharedState, SnapshotBuffer
from gradientmail.core.learner.step_time import StepTime
from gradientmail.core.run import Fragment, Run


class Snapshots:
    """Copies a fragment out of the model when its round is due, and queues it for upload.

    It also tracks the rounds in flight. Used on the training thread.
    """

    def __init__(
        self,
        run: Run,
        shared_state: SharedState,
        *,
        hooks: Hooks,
        make_buffer: Callable[[Fragment], SnapshotBuffer],
        step_time: StepTime,
        now: Callable[[], float],
    ) -> None:
        self._run = run
        self._shared_state = shared_state
        self._counts = shared_state.counts
        self._hooks = hooks
        self._make_buffer = make_buffer
        self._timer = hooks.timer
        self._step_time = step_time
        self._now = now
        self.is_flushing = False
        """Whether all fragments are published at once, because no more steps may follow."""
        self.published_at = 0
        """The step of the last snapshot or, for several that were due together, of the first."""
        self.last_round = -1
        """The last published round. A repair lowers it."""
        self.highest_round = -1
        """The highest round that was ever published."""
        self._published: tuple[tuple[int, int], ...] = ()
        """The round and step of the last ``in_flight`` snapshots."""
        self._sending: Outgoing | None = None
        """Holds a snapshot between copying and posting, so that Ctrl-C cannot lose it."""

    # When

    def next_round(self) -> int:
        """The round that the next snapshot is for."""
        return next_round(self._counters())

    def due_at(self) -> float:
        """The step at which the next snapshot is due; infinity if a commit must come first."""
        shared_state = self._shared_state
        if shared_state.stands_by:
            return NEVER
        algorithm = self._run.algorithm
        counters = self._counters()
        round_number = next_round(counters)
        their_round, others = shared_state.others
        enough = enough_others(algorithm.quorum_size, shared_state.live)
        is_about_to_close = their_round == round_number and others >= enough
        closing = is_about_to_close or self._timer.shares_step(round_number)
        due = due_at(
            counters, self._run.schedule, algorithm.in_flight, closing=closing, gap=self.gap()
        )
        return max(due, self._hooks.earliest_step(round_number))

    def can_take(self, in_flight: int) -> bool:
        """Whether the caller may ``take`` a snapshot early, with at most ``in_flight`` rounds open.

        Its fragment needs a step since its last commit. In a flush, an unmerged step in any
        fragment will do, since rounds close in their order.
        """
        if self._shared_state.stands_by:
            return False
        counters = self._counters()
        if self.is_flushing:
            step = self._counts.step
            counters = replace(
                counters,
                overwritten_at=(step - self._has_unsent_work(),) * len(counters.overwritten_at),
            )
        return self._counts.step >= due_at(counters, self._run.schedule, in_flight, closing=True)

    def _has_unsent_work(self) -> bool:
        """Whether this node has steps, or other changes, that no commit or snapshot holds."""
        counts = self._counts
        seen = self._shared_state.rounds_seen
        sent = {
            self._run.schedule.fragment(round_number)
            for round_number, step in self._published
            if round_number > seen and step == counts.step
        }
        # Every hook is asked, since it may prepare what the round is to bring.
        needed = [needs(sent) for needs in self._hooks.needs_snapshot]
        unsent = (index for index in range(len(counts.fragments)) if index not in sent)
        return any(needed) or any(map(counts.is_behind, unsent))

    def gap(self) -> int:
        """Return the steps from the last published round to the next one, at the current pace."""
        made = self._counts.step - self.published_at
        return self._timer.gap(self.next_round(), made, self._step_time.seconds)

    def _counters(self) -> PublishCounters:
        return PublishCounters(
            rounds_seen=self._shared_state.rounds_seen,
            last_published=self.last_round,
            published_at=self.published_at,
            overwritten_at=tuple(fragment.overwritten_at for fragment in self._counts.fragments),
        )

    # Taking

    def take(self, *, final: bool) -> None:
        """Copy the next round's fragment, and post it. No step follows a ``final`` snapshot."""
        shared_state = self._shared_state
        round_number = self.next_round()
        fragment = self._run.fragments[self._run.schedule.fragment(round_number)]
        started = perf_counter()
        began = self._now()
        shared_state.publishing = round_number  # set first, or the syncer would replace the buffer
        buffer = shared_state.snapshot_buffers.pop(fragment.index, None) or self._make_buffer(
            fragment
        )
        ready = self._hooks.copy(buffer.arrays)
        counts = self._counts
        step_seconds = self._step_time.seconds
        repeats_step = counts.step in dict(self._published).values()
        taken = Taken(
            round_number, fragment.index, began, step_seconds, self.is_flushing, repeats_step
        )
        fields = [fields_of(taken) for fields_of in self._hooks.on_snapshot]
        steps, tokens = counts.unmerged(fragment.index)
        if self.is_flushing and not (steps and tokens):  # the round cannot close without a delta
            steps = 1
            tokens = 1
        self._sending = Outgoing(
            round=round_number,
            fragment=fragment.index,
            local_step=self._counts.step,
            steps=steps,
            tokens=tokens,
            rounds_seen=shared_state.rounds_seen,
            step_seconds=step_seconds,
            final=final,
            anchor=shared_state.anchors[fragment.index],
            copy=buffer,
            ready=ready,
            started=started,
            fields=fields,
        )
        self.post()

    def post(self) -> None:
        """Hand the copied snapshot to the background thread. After Ctrl-C, it may be repeated."""
        outgoing = self._sending
        if outgoing is None:
            return
        snapshot = (outgoing.round, outgoing.local_step)
        if snapshot not in self._published:
            self._published = (*self._published, snapshot)[-self.most_in_flight() :]
        self.last_round = outgoing.round
        if not self._timer.shares_step(outgoing.round):
            self.published_at = outgoing.local_step
        self.highest_round = max(self.highest_round, self.last_round)
        self._shared_state.post(outgoing)
        self._sending = None

    def release(self) -> None:
        """Release the pending snapshot's buffer."""
        self._sending = None

    # Rounds in flight

    def most_in_flight(self) -> int:
        """Return the limit on rounds in flight. A flush publishes all fragments at once."""
        return len(self._run.fragments) if self.is_flushing else self._run.algorithm.in_flight

    def in_flight(self) -> tuple[int, ...]:
        """The rounds that this learner published and whose commits the model lacks."""
        if self._shared_state.stands_by:  # they may never close
            return ()
        seen = self._shared_state.rounds_seen
        return tuple(round_number for round_number, _ in self._published if round_number > seen)

    def waits_at(self) -> float:
        """The step at which ``step`` starts to wait for a commit; infinity if it will not."""
        overlap = self._run.algorithm.overlap_steps
        if overlap is None or self._shared_state.stands_by:
            return NEVER
        seen = self._shared_state.rounds_seen
        sent_at = (step for round_number, step in self._published if round_number > seen)
        return min(sent_at, default=NEVER) + overlap

    def steps_since(self, round_number: int) -> int | None:
        """Return the steps since this node's snapshot for a recent round; None if it took none."""
        sent_at = dict(self._published).get(round_number)
        return None if sent_at is None else self._counts.step - sent_at

    def is_recent(self, repair: Repair) -> bool:
        """Whether the snapshot that ``repair`` names is still one of the last that were taken."""
        return (repair.round, repair.local_step) in self._published

    def take_back(self, repair: Repair) -> None:
        """Forget the snapshots from the repair's round on, so that they are taken again.

        If the repair names no tensor, a new snapshot is due at once, because the round might never
        close without one.
        """
        self.last_round = min(self.last_round, repair.round - 1)
        self._shared_state.publishing = self.last_round
        for snapshot in self._published:
            sent_round, sent_at = snapshot
            if sent_round < repair.round:
                continue
            self._published = tuple(other for other in self._published if other != snapshot)
            if not repair.not_finite:
                gap = self._run.schedule.gap(sent_round)
                self.published_at = min(self.published_at, sent_at - gap)
