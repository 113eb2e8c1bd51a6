"""Tells the training thread what polling has found about the job's end and the other nodes."""

from gradientmail.arithmetic.numpy.compiler import COMPILER
from gradientmail.core.syncer import waits
from gradientmail.core.syncer.context import Context
from gradientmail.events import StopRequested, TakenOut
from gradientmail.features.job.fields import JobParticipant, LoopState
from gradientmail.features.job.run_end import ending_of
from gradientmail.features.job.state import JobState


class JobRelay:
    """Copies the poller's view into the ``JobState``, and reports requests to stop."""

    def __init__(self, context: Context, job: JobState) -> None:
        self._context = context
        self._job = job
        self._ending = ending_of(context.poller)
        self._loops: dict[str, LoopState] = {}
        self._loops_read_to = -1

    def relay(self) -> None:
        """Update the ``JobState``, and wake the training thread if the loop should end."""
        context = self._context
        job = self._job
        ending = self._ending
        roster = context.poller.roster
        job.usual_wait = waits.silence(context.measurements.slowest())
        job.is_ending = ending.is_due
        job.present = frozenset(roster.present)
        job.beats = {node: roster.book.newest_beat(node) for node in roster.present}
        job.records = tuple(context.poller.commit_log.history.values())
        job.loops = self._loop_states()
        COMPILER.progress = job.progress() or 0.0
        if job.stop_round != ending.stops.round:
            job.stop_round = ending.stops.round
            context.emit(StopRequested(round=job.stop_round))
            job.shared.notify_learner()
        if job.is_out != ending.is_out:
            job.is_out = ending.is_out
            if job.is_out:
                context.emit(TakenOut(learner=context.learner))
            job.shared.notify_learner()
        if ending.is_requested and not job.length.is_cut_short:
            job.length.is_cut_short = True
            job.shared.notify_learner()

    def _loop_states(self) -> tuple[LoopState, ...]:
        """Return the newest state of each node's loop that the records have shown."""
        history = self._context.poller.commit_log.history
        for number in sorted(number for number in history if number > self._loops_read_to):
            self._loops_read_to = number
            for part in map(JobParticipant.of, history[number].participants):
                self._loops.pop(part.learner, None)
                if part.loop is not None:
                    self._loops[part.learner] = part.loop
        return tuple(self._loops.values())
