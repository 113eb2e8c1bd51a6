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
        self, node: Context, handoff: Handoff, blanks: Blanks, publisher: Publisher, woken: Signal
    ) -> None:
        """``woken`` is set whenever the handoff has changed."""
        self._node, self._handoff, self._woken = node, handoff, woken
        self._blanks, self._publisher = blanks, publisher
        self._report(None)

    async def run(self) -> None:
        """Work until cancelled."""
        node, handoff = self._node, self._handoff
        planned, since = None, 0.0
        while True:
            woken, changed = self._woken.next, node.watch.changed.next
            while handoff.events:
                node.announce(handoff.events.popleft())
            self._publisher.release_used()  # it may be busy with a long upload
            (number, due_in), now = self._next_round(), node.clock.now()
            if number != planned:
                planned, since = number, now
            poll = node.watch.poll
            pause = polls.seeking_pause(poll, due_in=due_in, waited=now - since)
            node.watch.seek("learner", None if pause else number)
            self._report(number)
            await wait_or_sleep(node.clock, pause or polls.LONGEST_PAUSE, woken, changed)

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
        node, handoff, watch = self._node, self._handoff, self._node.watch
        node.measurements.stepped(handoff.plan.step_seconds)
        handoff.patience = waits.leave(
            node.measurements.slowest(), watch.roster.book.longest_timeout
        )
        if handoff.stop_round != watch.stops.round:
            handoff.stop_round = watch.stops.round
            node.announce(StopRequested(round=handoff.stop_round))
            handoff.tell()
        if handoff.is_out != watch.roster.is_out:
            handoff.is_out = watch.roster.is_out
            if handoff.is_out:
                node.announce(TakenOut(learner=node.learner))
            handoff.tell()
        was_live, handoff.live = handoff.live, len(watch.roster.present)
        if number is not None:
            known, handoff.others = handoff.others, (number, watch.snapshots.others_in(number))
            if handoff.others != known or (handoff.others[1] and handoff.live != was_live):
                handoff.tell()
