"""Makes a node wait inside ``step`` when the job has nothing for it to train on.

| the node                          | it waits until                                            |
|-----------------------------------|-----------------------------------------------------------|
| has no work left                  | the run is finished, or it takes over another node's work |
| is ahead of another named data set | that has caught up                                       |

A node without work first flushes. It cannot leave yet: another node may die before its last steps
are in every fragment, and then this one trains on them again.

In a job with several data sets it repeats its data instead, while the last steps of all nodes go
through the fragments. A flush would end the run with rounds that have only one of the data sets.
"""

import math
from collections.abc import Callable

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.learner.due import NEVER
from gradientmail.core.learner.flush import Flush
from gradientmail.core.learner.patience import Patience
from gradientmail.core.learner.snapshots import Snapshots
from gradientmail.errors import TrainingIncomplete
from gradientmail.events import WaitingForOtherData
from gradientmail.features.job.holdings import CountReason
from gradientmail.features.job.overrun import OVERRUN_STEPS, Overrun
from gradientmail.features.job.pace import Pace
from gradientmail.features.job.state import JobState, Supply
from gradientmail.features.outages.watch import OutageState
from gradientmail.utils.spans import union

MOST_EXCESS = 2
"""A job ends by its samples once the ledger holds this multiple of them, not counting repeats."""
MOST_REPEATED = 4
"""Beside other data, a node repeats its own for at most this many sync intervals."""
NO_NODE_FOR_DATA = (
    "one of the job's data sets has no node left, and training on without it would make the "
    "model forget it. The run stays open, and holds this node's training: start the nodes of all "
    "data sets again, each with the deal= that it had before"
)


class JobEnd:
    """Decides whether a node's next step would be of use, and acts while it would not.

    The learner calls ``holds_back`` after each step that has work to do, and repeats the call
    while it returns True. Used on the training thread.
    """

    def __init__(
        self,
        run: ConfiguredRun,
        job: JobState,
        snapshots: Snapshots,
        outage: OutageState,
        *,
        name: str,
        now: Callable[[], float],
        steps_after_stop: int,
        is_uploading: Callable[[], bool],
    ) -> None:
        """``is_uploading`` says whether this node is storing something that the rounds wait for."""
        shared_state = job.shared
        self._job = job
        self._shared_state = shared_state
        self._outage = outage
        self._is_uploading = is_uploading
        self._schedule = run.schedule
        self._steps_after_stop = steps_after_stop
        self.overrun = Overrun(job)
        self.came_late = job.length.is_reached
        """Whether the run was finished before this learner joined."""
        self._counts = job.counts
        self._length = self._job.length
        self._snapshots = snapshots
        self._needs_others = run.algorithm.quorum_size > 1 and self._length.total is not None
        self._name = name
        self._repeats_until: float | None = None
        self.flush = Flush(snapshots, run, shared_state)
        self.patience = Patience(shared_state, now, job.is_holding_back)
        self._silence = Patience(shared_state, now, job.is_holding_back)
        """The time since the last commit, or since this node has last looked for work."""
        self._is_waiting = False
        self._quiet_since: int | None = None
        """The newest round when the node last looked for work, or had nothing left to publish."""
        self._looked_at = 0.0
        self._now = now
        self._has_told = False
        self._pace = Pace(len(run.fragments))
        self.delay = math.inf
        """While the node waits only to keep its pace, the seconds that remain."""

    def first_step_for(self, round_number: int) -> float:
        """Keep the steps that a loop makes before it notices the end out of the run.

        The round after a requested stop is due a period after that commit. So all nodes that leave
        within those steps end with the same model. A node that stays longer resumes the exchange.
        """
        if self._job.is_unadmitted:
            return NEVER
        first = self._counts.resumed_at + OVERRUN_STEPS if self.came_late else 0
        stop_round = self._job.stop_round
        if stop_round is None or round_number != stop_round + 1:
            return first
        if self._shared_state.rounds_seen < stop_round:
            return NEVER
        loaded_at = self._counts.fragments[self._schedule.fragment(stop_round)].overwritten_at
        return max(first, loaded_at + self._steps_after_stop)

    def due_tokens(self) -> float:
        """Return the node's count of samples from which on ``holds_back`` may be True."""
        length = self._length
        if length.total is None or length.is_reached:
            return math.inf
        if len(length.ledger.goals) > 1:
            return 0 if self._pace.is_limiting or self._repeats_until else math.inf
        if self._goals():
            return math.inf
        return self._counts.tokens + length.total - length.estimate

    def is_closed(self) -> bool:
        """Whether the job has nothing left for this node, if all steps on their way arrive."""
        length = self._length
        supplies = self._job.supplies
        goals = self._goals()
        if length.total is None:
            return False
        if not goals:
            return length.estimate >= length.total or any(one.is_used_up for one in supplies)
        return any(
            supply.is_used_up
            or (supply.cursor in length.ledger.goals and not length.ledger.lacking(supply.cursor))
            for supply in supplies
            if supply.cursor in goals
        )

    def _goals(self) -> set[str]:
        """The cursors of the data sets that end the job; none if it ends by its samples."""
        trail = self._counts.trail
        ledger = self._length.ledger
        return set() if trail.by_count or ledger.by_count else {*ledger.goals, *trail.goals}

    def note_own_end(self) -> None:
        """Note that the script has made all its steps."""
        self._check_goals(has_made_all_steps=True)

    def _check_goals(self, *, has_made_all_steps: bool = False) -> None:
        """Let the job end by its samples if it has no goals, or could never reach them."""
        length = self._length
        ledger = length.ledger
        trail = self._counts.trail
        if length.total is None:
            return
        if ledger.count_reason is not None and not self._goals():
            trail.end_by_count(ledger.count_reason)
        elif has_made_all_steps:  # its loaders may be closed by now
            return
        elif ledger.goals and not self._job.supplies:
            trail.end_by_count(CountReason.UNSHARDED)
        elif self._goals() and ledger.samples >= MOST_EXCESS * length.total:
            trail.end_by_count(CountReason.EXCESS)

    def _has_all_positions(self) -> bool:
        """Whether the ledger and this node's steps together cover the goals of its data."""
        trail = self._counts.trail
        ledger = self._length.ledger
        return all(
            not goal.lacking(union(ledger.everywhere(cursor) + trail.spans(cursor)))
            for cursor, goal in trail.goals.items()
        )

    def holds_back(self, *, is_done: bool = False) -> bool:
        """Publish what the wait needs, and return whether the node should go on waiting.

        A loop that ``is_done`` with its own steps also waits in an outage.
        """
        length = self._length
        if length.total is None or self._job.is_stopping():
            self._is_waiting = False
            return False  # a flush goes on in ``close``
        self._check_goals()
        if not self._is_waiting:
            self._begin()
        self.delay = math.inf
        if self.will_flush() or (is_done and self._has_no_work() and not self._repeats()):
            self._is_waiting = self._await_end()
        else:
            self._is_waiting = self._keep_pace()
        if not self._is_waiting:
            self.stop_waiting()
        return self._is_waiting

    def will_flush(self) -> bool:
        """Whether the node has no work left, and waits for the run's end.

        A job that ends by its samples trains on in an outage, since the store may be away for long.
        """
        trains_on = self.patience.is_used_up or (self._outage.is_on and not self._goals())
        if not self.is_closed():
            self._repeats_until = None
            return False
        return not (trains_on or self._job.is_stopping() or self._repeats())

    def _has_no_work(self) -> bool:
        has_goals = self._goals() and self._counts.trail.goals
        return self.is_closed() or bool(has_goals and self._has_all_positions())

    def _repeats(self) -> bool:
        """Whether a node without work repeats its data, so that the last rounds have all data."""
        if self._own_supply() is None:
            return False
        if self._repeats_until is None:
            interval = max(self._counts.step - self._counts.committed(), 2)
            self._repeats_until = self._counts.step + MOST_REPEATED * interval
        return self._counts.step < self._repeats_until

    def stop_waiting(self) -> None:
        """Go back to training."""
        self._is_waiting = False
        self.delay = math.inf
        self.flush.end()

    def _begin(self) -> None:
        self.patience.begin()
        self._silence.begin(anew=True)
        self._quiet_since = None

    def is_excused(self) -> bool:
        """Whether the rounds wait for an upload, or for a node that may be evaluating.

        In an outage, nothing shows that a node is alive.
        """
        awaits_others = self._needs_others and self._shared_state.live > 1
        return not self._outage.is_on and (self._is_uploading() or awaits_others)

    # Without work

    def _await_end(self) -> bool:
        """Flush, and then look for work whenever the other nodes have had time for a round."""
        if self.patience.is_used_up:
            return False
        self.flush.begin()
        if self.flush.publish():
            self.patience.tick(is_excused=self.is_excused())
            self._quiet_since = None
            return True
        own = self._own_supply()
        ledger = self._length.ledger
        if own is not None and not ledger.lacking(own.cursor):
            return self._await_other_data()
        self.patience.tick()
        shared_state = self._shared_state
        waited = self._now() - self._looked_at if self._quiet_since is not None else 0.0
        if self._quiet_since is None or waited > self._job.usual_wait:
            if self._quiet_since is not None or shared_state.live == 1:
                self._look_for_work(self._quiet_since)
            self._quiet_since = shared_state.rounds_seen
            self._looked_at = self._now()
        return True

    def _look_for_work(self, quiet_since: int | None) -> None:
        """Stop counting on the nodes that are in no round after ``quiet_since``."""
        rounds_seen = self._shared_state.rounds_seen
        if quiet_since in (None, rounds_seen):
            self._length.expect(self._name, live=())
        for supply in self._job.supplies:
            supply.take_over(rounds_seen if quiet_since is None else quiet_since)

    # Beside other data

    def _own_supply(self) -> Supply | None:
        """The node's data set, if the job has others too."""
        goals = self._length.ledger.goals
        own = (supply for supply in self._job.supplies if supply.cursor in goals)
        return next(own, None) if len(goals) > 1 else None

    def _keep_pace(self) -> bool:
        """Return whether the node has to wait, because its data is ahead of another data set."""
        self.delay = self._paced_delay()
        return self._await_other_data() if self.delay == math.inf else self.delay > 0

    def _paced_delay(self) -> float:
        own = self._own_supply()
        if own is None:
            return 0.0
        positions = self._counts.trail.positions
        return self._pace.delay(self._length.ledger, own.cursor, positions, self._now())

    def _await_other_data(self) -> bool:
        """Take part in the other nodes' rounds, and fail if the slowest data has no node left."""
        shared_state = self._shared_state
        ledger = self._length.ledger
        self._paced_delay()
        other = self._pace.slowest
        if other is None:
            return False
        if not self._has_told:
            self._has_told = True
            shared_state.emit(WaitingForOtherData())
        # This node may have read the other data itself, before it was restarted with another.
        other_nodes = self._job.present - {self._name}
        has_node = ledger.newest(other).learner in other_nodes
        self.patience.tick(is_excused=has_node and not self._outage.is_on)
        self._silence.tick()
        if self._silence.waited > self._job.usual_wait:  # the others may wait for this node
            self.flush.begin()
        if self.flush.is_on:
            self.flush.publish()
        while self._counts.step >= self._snapshots.due_at():
            self._snapshots.take(final=False)
        if self.patience.is_used_up and not self._outage.is_on:
            shared_state.fail(TrainingIncomplete(NO_NODE_FOR_DATA))
        return not self.patience.is_used_up
