"""Passes news between the learner and the watch."""

from gradientmail.clock import Signal, wait_or_sleep
from gradientmail.events import StopRequested, TakenOut
from gradientmail.learner.handoff import Handoff
from gradientmail.syncer.context import Context
from gradientmail.syncer.publishing import Publisher
from gradientmail.syncer.snapshot_buffers import SnapshotBuffers
from gradientmail.timing import polls, waits


class Relay:
    """Announces the learner's events, and keeps the handoff's view of the run up to date.

    Used on the loop's thread.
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
        self._update_handoff(None)

    async def run(self) -> None:
        """Work until cancelled."""
        context = self._context
        handoff = self._handoff
        planned_round = None
        planned_at = 0.0
        while True:
            woken = self._woken.next
            changed = context.watch.changed.next
            while handoff.events:
                context.announce(handoff.events.popleft())
            self._publisher.release_used()  # it may be busy with a long upload
            round_number, due_in = self._next_round()
            now = context.clock.now()
            if round_number != planned_round:
                planned_round = round_number
                planned_at = now
            poll = context.watch.poll
            pause = polls.seeking_pause(poll, due_in=due_in, waited=now - planned_at)
            context.watch.seek("learner", None if pause else round_number)
            self._update_handoff(round_number)
            await wait_or_sleep(context.clock, pause or polls.LONGEST_PAUSE, woken, changed)

    def _next_round(self) -> tuple[int | None, float]:
        """The round that the learner publishes next, and in how many seconds.

        A commit that waits in the handoff counts as seen, because one step may both apply it and
        publish the next round. By then, the learner must know how many others have published.
        """
        plan = self._handoff.plan
        if self._handoff.arrivals:
            after_arrivals = self._snapshot_buffers.next_round()
            if after_arrivals != plan.round:
                return after_arrivals, plan.step_seconds
        return plan.round, plan.due_seconds

    def _update_handoff(self, round_number: int | None) -> None:
        context = self._context
        handoff = self._handoff
        watch = context.watch
        context.measurements.stepped(handoff.plan.step_seconds)
        handoff.patience = waits.leave(
            context.measurements.slowest(), watch.roster.book.longest_timeout
        )
        handoff.records = tuple(watch.progress.history.values())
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
