"""``SharedRun``: what a training loop reads of its run, and the progress that it reports to it."""

from collections.abc import Callable

from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.session.job.progress import JobProgress
from gradientmail.session.loop.timeline import Timeline


class SharedRun:
    """The run of a training loop. Progress goes both ways as a *share*, a fraction of the job."""

    def __init__(self, job: JobProgress) -> None:
        self.job = job
        self.worker = job.worker
        self.state = job.worker.run_state
        """The run's state as of the last step or pass."""
        self.is_shared = self.state.live > 1
        """Whether another node has been live at the same time as this one."""
        self.own_steps = 0
        self._job_samples = job.plan.samples
        self._count_batches: Callable[[], None] = lambda: None
        self._uncounted = 0.0
        """The share that this node has done since its last counted step."""
        self._alone = job.share
        """The run's progress if no other node had trained since this one joined."""

    def refresh(self) -> None:
        """Read the run's state."""
        self.state = self.worker.run_state
        self.is_shared |= self.state.live > 1

    @property
    def is_ended(self) -> bool:
        """Whether a node has ended the run before its length."""
        return self.state.stop_reason is StopReason.ENDED

    @property
    def share(self) -> float:
        """The run's progress, which includes all steps of this node."""
        return min(max(self.worker.run_state.progress or 0.0, self._alone), 1.0)

    def position_in(self, timeline: Timeline) -> int:
        """Return the position that the run's progress stands for, as of this node's last step."""
        share = self.state.progress
        if share is None or self.is_ended:
            share = self.job.committed_share(self.state)
        if not self.is_ended:
            share = min(max(share, self._alone), 1.0)
        position = timeline.position_at(share)
        is_open = self.job.total_samples and not self.state.is_finished
        return min(position, timeline.stop - 1) if is_open else position

    def count_batches_with(self, count_batches: Callable[[], None]) -> None:
        """Call this function before each report, to record the data that the step has used."""
        self._count_batches = count_batches

    def credit(self, share: float) -> None:
        """Let this node's next report also count for this ``share``."""
        self._uncounted += share

    def report_step(self, *, may_be_tiny: bool) -> None:
        """Report an optimizer step. One that ``may_be_tiny`` waits until it makes up a sample."""
        self.own_steps += 1
        if not may_be_tiny or self._uncounted * self._job_samples >= 1:
            self._report()

    def report_rest(self) -> None:
        """Report the iterations that no step has followed."""
        self._count_batches()
        if self._uncounted * self._job_samples >= 0.5:
            self._report()

    def _report(self) -> None:
        """Pass the share since the last report to the session, as one step."""
        share = self._uncounted
        self._uncounted = 0.0
        self._count_batches()
        samples = self.job.convert(share * self._job_samples)
        self._alone += share * self.state.scale
        self.worker.step(samples if self.worker.is_main else 0)  # the first rank counts for all
        self.refresh()
