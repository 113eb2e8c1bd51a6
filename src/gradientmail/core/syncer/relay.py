"""Passes events and the run's state between the training thread and the mailbox's poller."""

import math
from collections.abc import Callable, Sequence

from gradientmail.core.learner.shared_state import NextPublish, SharedState
from gradientmail.core.syncer import waits
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.polling import polls
from gradientmail.core.syncer.publisher import Publisher
from gradientmail.core.syncer.snapshot_buffers import SnapshotBuffers
from gradientmail.utils.clock import wait_or_sleep


class Relay:
    """Emits the training thread's events, and copies what polling finds into ``SharedState``.

    It also tells the ``RunPoller`` which round this node publishes next. Used on the background
    thread.
    """

    def __init__(
        self,
        context: Context,
        shared_state: SharedState,
        snapshot_buffers: SnapshotBuffers,
        publisher: Publisher,
        relays: Sequence[Callable[[], None]],
    ) -> None:
        self._context = context
        self._shared_state = shared_state
        self._relays = relays
        self._snapshot_buffers = snapshot_buffers
        self._publisher = publisher
        self._update_shared_state(None)

    async def run(self) -> None:
        """Work until cancelled."""
        context = self._context
        shared_state = self._shared_state
        scheduled = None
        scheduled_at = 0.0
        while True:
            woken = context.woken.next
            changed = context.poller.changed.next
            while shared_state.events:
                context.emit(shared_state.events.popleft())
            self._publisher.release_used()  # it may be busy with a long upload
            upcoming = self._next_publish()
            now = context.clock.now()
            if upcoming != scheduled:
                scheduled = upcoming
                scheduled_at = now
            due_in = scheduled_at + upcoming.due_seconds - now
            pause = self._seeking_pause(upcoming.step_seconds, due_in)
            context.poller.seek("learner", None if pause else upcoming.round)
            self._update_shared_state(upcoming.round)
            until_about_due = due_in - upcoming.step_seconds
            if not pause and until_about_due > context.poller.poll / 100:
                pause = until_about_due
            pause = min(pause or math.inf, polls.LONGEST_PAUSE)
            await wait_or_sleep(context.clock, pause, woken, changed)

    def _seeking_pause(self, step_seconds: float, due_in: float) -> float:
        """Return the seconds until polls should look for others' snapshots of the next round."""
        poller = self._context.poller
        usual_at = poller.agenda.usual_snapshot_at if poller.keeps_up else -math.inf
        usual_in = usual_at - self._context.clock.now()
        return polls.seeking_pause(poller.poll, step_seconds, usual_in=usual_in, due_in=due_in)

    def _next_publish(self) -> NextPublish:
        """Return the round that the learner publishes next, and the seconds until then.

        A commit that waits in the shared state counts as seen, because one step may both apply it
        and publish the next round. By then, the learner must know how many others have published.
        That is unnecessary if rounds share their steps anyway, or if that step comes before
        the next poll.
        """
        upcoming = self._shared_state.next_publish
        after_arrivals = self._snapshot_buffers.next_round()
        if not self._shared_state.arrivals or after_arrivals == upcoming.round:
            return upcoming
        poller = self._context.poller
        step = upcoming.step_seconds
        timing = self._context.run.timing
        outlook = timing.outlook(poller.commit_log.latest, step=step, poll=poller.poll)
        due_seconds = step if outlook.may_share_step or step <= poller.poll else math.inf
        return NextPublish(after_arrivals, due_seconds, step)

    def _update_shared_state(self, round_number: int | None) -> None:
        context = self._context
        shared_state = self._shared_state
        poller = context.poller
        context.measurements.stepped(shared_state.next_publish.step_seconds)
        durations = context.measurements.slowest()
        shared_state.max_wait = waits.leave(durations, poller.roster.book.longest_timeout)
        latest = poller.commit_log.latest
        if latest and (error := latest.refusal()):
            shared_state.fail(error)
        for relay in self._relays:
            relay()
        if shared_state.stands_by != poller.stands_by:
            shared_state.stands_by = poller.stands_by
            shared_state.notify_learner()
        live_before = shared_state.live
        shared_state.live = len(poller.roster.present)
        if round_number is not None:
            others_before = shared_state.others
            published = poller.snapshots.others_in(round_number)
            shared_state.others = round_number, published
            if shared_state.others != others_before or (
                published and shared_state.live != live_before
            ):
                shared_state.notify_learner()
