"""Passes news between the learner and the watch."""

from gradientmail.clock import Signal, wait_or_sleep
from gradientmail.events import StopRequested, TakenOut
from gradientmail.learner.handoff import Handoff
from gradientmail.syncer.context import Context
from gradientmail.syncer.publishing import Publisher
from gradientmail.syncer.snapshot_buffers import Blanks
from gradientmail.timing import polls, waits


class Relay:
    """Announces the learner's events, and keeps the handoff's view of the run up to date.

    Used on the loop's thread.
    """

    def __init__(
        self,
        context: Context,
        handoff: Handoff,
        blanks: Blanks,
        publisher: Publisher,
        woken: Signal,
    ) -> None:
        """``woken`` is set whenever the handoff has changed."""
        self._context, self._handoff, self._woken = context, handoff, woken
        self._blanks, self._publisher = blanks, publisher
        self._report(None)

    async def run(self) -> None:
        """Work until cancelled."""
        context, handoff = self._context, self._handoff
        planned, since = None, 0.0
        while True:
            woken, changed = self._woken.next, context.watch.changed.next
            while handoff.events:
                context.announce(handoff.events.popleft())
            self._publisher.release_used()  # it may be busy with a long upload
            (number, due_in), now = self._next_round(), context.clock.now()
            if number != planned:
                planned, since = number, now
            poll = context.watch.poll
            pause = polls.seeking_pause(poll, due_in=due_in, waited=now - since)
            context.watch.seek("learner", None if pause else number)
            self._report(number)
            await wait_or_sleep(context.clock, pause or polls.LONGEST_PAUSE, woken, changed)

    def _next_round(self) -> tuple[int | None, float]:
        """The round that the learner publishes next, and in how many seconds.

        A commit that waits in the handoff counts as seen, because one step may both apply it and
        publish the next round. By then, the learner must know how many others have published.
        """
        plan = self._handoff.plan
        if self._handoff.arrivals and (after := self._blanks.next_round()) != plan.round:
            return after, plan.step_seconds
        return plan.round, plan.due_seconds

    def _report(self, number: int | None) -> None:
        context, handoff, watch = self._context, self._handoff, self._context.watch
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
        was_live, handoff.live = handoff.live, len(watch.roster.present)
        if number is not None:
            known, handoff.others = handoff.others, (number, watch.snapshots.others_in(number))
            if handoff.others != known or (handoff.others[1] and handoff.live != was_live):
                handoff.tell()
