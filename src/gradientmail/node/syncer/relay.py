"""Passes events and state between the learner and the watch."""

import math

from gradientmail.events import StopRequested, TakenOut
from gradientmail.exchange.records import LoopState
from gradientmail.node.learner.shared_state import Handoff, LoopReport, PublishPlan
from gradientmail.node.syncer.context import Context
from gradientmail.node.syncer.publisher import Publisher
from gradientmail.node.syncer.snapshot_buffers import SnapshotBuffers
from gradientmail.node.timing import polls, waits
from gradientmail.utils.clock import Signal, wait_or_sleep


class Relay:
    """Announces the learner's events, and keeps the handoff's view of the run up to date.

    Used on the background thread.
    """

    def __init__(
        self,
        context: Context,
        handoff: Handoff,
        snapshot_buffers: SnapshotBuffers,
        publisher: Publisher,
        woken: Signal,
    ) -> None:
        """``woken`` is set whenever the handoff has changed."""
        self._context = context
        self._handoff = handoff
        self._woken = woken
        self._snapshot_buffers = snapshot_buffers
        self._publisher = publisher
        self._loops: dict[str, tuple[LoopState, int]] = {}
        self._loops_read_to = -1
        self._update_handoff(None)

    async def run(self) -> None:
        """Work until cancelled."""
        context = self._context
        handoff = self._handoff
        planned = None
        planned_at = 0.0
        while True:
            woken = self._woken.next
            changed = context.watch.changed.next
            while handoff.events:
                context.announce(handoff.events.popleft())
            self._publisher.release_used()  # it may be busy with a long upload
            plan = self._plan()
            now = context.clock.now()
            if plan != planned:
                planned = plan
                planned_at = now
            due_in = planned_at + plan.due_seconds - now
            pause = self._seeking_pause(plan.step_seconds, due_in)
            context.watch.seek("learner", None if pause else plan.round)
            self._update_handoff(plan.round)
            until_about_due = due_in - plan.step_seconds
            if not pause and until_about_due > context.watch.poll / 100:
                pause = until_about_due
            pause = min(pause or math.inf, polls.LONGEST_PAUSE)
            await wait_or_sleep(context.clock, pause, woken, changed)

    def _seeking_pause(self, step_seconds: float, due_in: float) -> float:
        watch = self._context.watch
        usual_at = watch.agenda.usual_snapshot_at if watch.keeps_up else -math.inf
        usual_in = usual_at - self._context.clock.now()
        return polls.seeking_pause(watch.poll, step_seconds, usual_in=usual_in, due_in=due_in)

    def _plan(self) -> PublishPlan:
        """Return the round that the learner publishes next, and the seconds until then.

        A commit that waits in the handoff counts as seen, because one step may both apply it and
        publish the next round. By then, the learner must know how many others have published. That
        is unnecessary if rounds are published in bursts anyway, or if that step comes before the
        next poll.
        """
        plan = self._handoff.plan
        after_arrivals = self._snapshot_buffers.next_round()
        if not self._handoff.arrivals or after_arrivals == plan.round:
            return plan
        latest = self._context.watch.progress.latest
        has_bursts = latest is not None and latest.period is not None and latest.period.bursts
        is_quick = plan.step_seconds <= self._context.watch.poll
        due_seconds = plan.step_seconds if has_bursts or is_quick else math.inf
        return PublishPlan(after_arrivals, due_seconds, plan.step_seconds)

    def _loop_reports(self) -> tuple[LoopReport, ...]:
        """Return the newest state of each node's loop that the records have shown."""
        context = self._context
        history = context.watch.progress.history
        for number in sorted(number for number in history if number > self._loops_read_to):
            self._loops_read_to = number
            for part in history[number].participants:
                self._loops.pop(part.learner, None)
                if part.loop is not None:
                    self._loops[part.learner] = part.loop, history[number].samples_so_far
        present = context.watch.roster.present if self._loops else ()
        return tuple(
            LoopReport(learner, state, learner in present, learner == context.learner, samples)
            for learner, (state, samples) in self._loops.items()
        )

    def _update_handoff(self, round_number: int | None) -> None:
        context = self._context
        handoff = self._handoff
        watch = context.watch
        context.measurements.stepped(handoff.plan.step_seconds)
        handoff.patience = waits.leave(
            context.measurements.slowest(), watch.roster.book.longest_timeout
        )
        handoff.records = tuple(watch.progress.history.values())
        handoff.loops = self._loop_reports()
        if handoff.stop_round != watch.stops.round:
            handoff.stop_round = watch.stops.round
            context.announce(StopRequested(round=handoff.stop_round))
            handoff.tell()
        if handoff.is_out != watch.roster.is_out:
            handoff.is_out = watch.roster.is_out
            if handoff.is_out:
                context.announce(TakenOut(learner=context.learner))
            handoff.tell()
        if watch.ending.is_requested and not handoff.length.is_cut_short:
            handoff.length.is_cut_short = True
            handoff.tell()
        if handoff.stands_by != watch.stands_by:
            handoff.stands_by = watch.stands_by
            handoff.tell()
        live_before = handoff.live
        handoff.live = len(watch.roster.present)
        if round_number is not None:
            others_before = handoff.others
            published = watch.snapshots.others_in(round_number)
            handoff.others = round_number, published
            if handoff.others != others_before or (published and handoff.live != live_before):
                handoff.tell()
