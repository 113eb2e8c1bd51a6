"""``Leader``: a node's first rank, which schedules and starts the collective calls of all ranks."""

import math
from collections.abc import Callable
from contextlib import suppress

from gradientmail.backend.base import Backend, Parameters
from gradientmail.errors import SessionClosed
from gradientmail.features.job.state import RunState
from gradientmail.node.learner import ExtendedLearner
from gradientmail.session.ranks.link import Link, portable
from gradientmail.session.ranks.part import Part
from gradientmail.session.ranks.rank import CollectiveEnd, CollectiveStart, JointCall, Rank, Skip
from gradientmail.session.ranks.whole_parameters import WholeParameters

COLLECTIVE_SECONDS = 0.1
"""Collective calls are scheduled at most this many seconds apart, rounded up to whole steps.

That is hundreds of times the duration of a call that has nothing to do.
"""
COLLECTIVES_IN_GAP = 4
"""At least this many collective calls are scheduled per round, since only they load commits."""
PING_SECONDS = 1.0
"""Seconds between the leader's checks that all followers are alive and have no stop signal."""


class Leader(Rank):
    """A node's first rank, which runs the node's learner and directs the other ranks.

    It schedules the steps at which all ranks make a collective call, and lets the learner access
    the model only during such a call.
    """

    _learner: ExtendedLearner

    def __init__(self, link: Link, part: Part) -> None:
        super().__init__(link, part)
        self.parameters = WholeParameters(link, part)
        self._on_lost_rank: Callable[[SessionClosed], None] | None = None
        self._gap = 1
        """Steps between rounds, as of the last collective call."""
        self._skipped: Skip | None = None
        """If the next collective call is cancelled, the message that cancelled it."""
        link.start(self._watch)

    def bind(self) -> tuple[Backend, Parameters]:
        """Bind the models of all ranks, in the first collective call."""
        self.parameters.bind()
        return self.part.backend, self.parameters

    def lead(self, learner: ExtendedLearner, on_lost_rank: Callable[[SessionClosed], None]) -> None:
        """Begin to train. When a rank is lost, a background thread calls ``on_lost_rank``."""
        self._learner = learner
        self._on_lost_rank = on_lost_rank

    def step(self, samples: int) -> None:
        """Count the step. If a collective call is due, let the learner do any work it has."""
        self._learner.step(samples, acts=False)
        self.steps += 1
        self._steps_left -= 1
        if self._steps_left > 1:
            return
        if self._skipped is None and not self._learner.needs_model():
            self._skip_collective()
        if self._steps_left > 0:
            return
        if self._skipped is None:
            self.run_collective("step", self._learner.act)
        else:
            steps, run_state_fields = self._skipped
            self.run_state = RunState(*run_state_fields)
            self._steps_left = steps
            self._skipped = None

    def _skip_collective(self) -> None:
        """Cancel the next collective call on all followers, unless a round is due by then.

        If possible, the message is sent a step early, so that no follower has to wait for it.
        """
        learner = self._learner
        due_in = learner.steps_to_count() - self._steps_left
        if due_in > 0:
            steps = steps_to_collective(due_in, self._gap, learner.step_time.seconds)
            try:
                self._skipped = steps, tuple(learner.run_state())
                self.link.training.send(self._skipped)
            except BaseException as error:  # such as Ctrl-C: the message may or may not be sent
                self.leave(error)
                raise

    def _attend(self, call: JointCall, work: Callable[[], object]) -> CollectiveEnd:
        channel = self.link.training
        result = None
        error = None
        self._skipped = None
        self._open(call)
        try:
            result = work()
        except Exception as raised:  # every rank raises it
            if self.link.broken.is_set():
                raise
            error = raised
        ending = self._ending(call, result, error)
        if ending.is_last:
            self.parameters.dismiss()
        channel.send(ending)
        if ending.is_confirmed:
            with suppress(SessionClosed):  # this call is complete; the next one will raise
                channel.answers("the other ranks to answer")
                channel.send(None)
                channel.flush()
        try:
            return ending._replace(error=error)
        finally:
            del error  # it refers to this frame: see ``run_collective``

    def _open(self, call: JointCall) -> None:
        self.link.training.send(CollectiveStart(call))
        self.part.reshard()
        samples = sum(self.link.training.answers(f"the other ranks to call {call}"))
        if samples:
            self._learner.add_samples(samples)

    def _ending(self, call: JointCall, result: object, error: Exception | None) -> CollectiveEnd:
        has_learner = self._on_lost_rank is not None
        run_state = self._learner.run_state() if has_learner else self.run_state
        steps = 1
        if call == "step":  # other calls apply no commits, so they must not delay one that does
            learner = self._learner
            self._gap = learner.snapshots.gap()
            steps = steps_to_collective(
                learner.steps_to_count(), self._gap, learner.step_time.seconds
            )
        sent = None if error is None else portable(error, self.link.members.ranks[0])
        unused = self.parameters.take_unused()
        return CollectiveEnd(call, run_state, steps, unused, result, error=sent)

    def _watch(self) -> None:
        """Detect a lost rank, even while the training thread hangs in the user's own collective."""
        with suppress(SessionClosed):
            while True:
                self.link.watch(PING_SECONDS)
                signal = self.parameters.ping()
                if signal:
                    self._learner.note_stop_signal(signal)
        if self._on_lost_rank is not None and not self.link.parting:
            self._on_lost_rank(self.link.lost())


def steps_to_collective(due_in: float, gap: int, step_seconds: float) -> int:
    """Steps until the next collective call: at most ``due_in``, but at least 1."""
    affordable = math.ceil(COLLECTIVE_SECONDS / step_seconds) if step_seconds else 1
    return int(max(min(due_in, gap // COLLECTIVES_IN_GAP, affordable), 1))
