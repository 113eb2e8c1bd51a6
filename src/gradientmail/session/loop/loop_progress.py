"""Reports a training loop's iterations to the run, and reads how many all nodes have made."""

from typing import NamedTuple

from gradientmail.exchange.records import LoopState
from gradientmail.node.states import StopReason
from gradientmail.session.job.plan import JobPlan
from gradientmail.session.job.progress import DIGITS, JobProgress
from gradientmail.session.loop.step_pattern import StepPattern
from gradientmail.session.loop.timeline import LoopLength, Rest, Timeline


class LoopData(NamedTuple):
    """The sizes of a training loop's first loader, from which the run's length is computed."""

    batches: int
    samples: int
    """The examples in a batch, summed over all ranks."""
    accumulation: int | None = None
    name: str = ""
    """The name that the script has given its data with ``deal=``."""
    is_lasting: bool = True
    """Whether the loader was made before the loop, so that it stands for all epochs."""
    stands_in: str = ""
    """As in ``JobPlan``."""


def plan_of(length: LoopLength, data: LoopData) -> JobPlan:
    """Return the job's plan, in which each iteration counts as a step."""
    timeline, start = Timeline.of(length, data.batches, data.accumulation or 1)
    return JobPlan(
        count="loop",
        steps=timeline.stop,
        step_samples=data.samples,
        done=start,
        epochs=timeline.epochs or 1,
        is_comparable=data.is_lasting and not (data.name and timeline.epochs),
        stands_in=data.stands_in,
    )


class LoopProgress:
    """Converts between the iterations of a script's training loop and the run's progress.

    It passes this node's iterations to the session as samples, and reads back how many iterations
    all nodes have made together.
    """

    def __init__(
        self, job: JobProgress, length: LoopLength, data: LoopData, pattern: StepPattern
    ) -> None:
        """Call it right after joining."""
        self._pattern = pattern
        self.timeline, self.start = Timeline.of(length, data.batches, data.accumulation or 1)
        self._job = job
        self.worker = job.worker
        self._job_samples = job.plan.samples
        self.run_state = job.worker.run_state
        """The run's state as of the last step or pass."""
        self.is_ended = self.run_state.stop_reason is StopReason.ENDED
        """Whether a node has ended the run before its length."""
        self._has_just_read = False
        self._reported: tuple[object, ...] = ()
        self._batches = data.batches
        self.cap: tuple[float, int] | None = None
        """The fraction of its loader after which the script ends an epoch, and the first such."""
        self._may_hear_of_cap = length.unit != "iterations"
        self.is_shared = False
        """Whether another node has been live at the same time as this one."""
        self.done = 0
        """The iterations that all nodes have made. A lone node relies on its own, exact count."""
        self._iterations = 0
        self._steps = 0
        self._samples = 0.0
        self._uncounted = 0.0
        """The fraction of the job that this node has done since its last counted step."""

        self._hear_of_cap(position=0)
        if length.unit == "epochs":
            self.start = self.timeline.start_of(length.span.start)
        for state in self.run_state.loops:
            pattern.adopt(state.accumulation, Rest(min(state.rest, max(Rest))))
        one = self.timeline.start_of(1) if length.unit == "epochs" else 1
        run_start = self.timeline.iteration_at(self._job.first_share)
        self.origin = one if run_start and (length.span.start == 1 or run_start == one) else 0
        """The iteration of step 0. It is not 0 in a script that counts from 1."""

    def first_done(self) -> int:
        """Return the iterations that the run had made when this node joined."""
        self.done = self._reported_iterations()
        return self.done

    @property
    def is_interrupted(self) -> bool:
        """Whether a signal or ``gradientmail stop`` asks this node to leave an unfinished run."""
        run_state = self.run_state if self._has_just_read else self.worker.run_state
        self._has_just_read = False
        return run_state.is_interrupted

    def add(self, iterations: int) -> None:
        """Count iterations of this node. A negative number subtracts them."""
        self._iterations += iterations
        self._uncounted += iterations * self.timeline.iteration_share

    def count_step(self, position: int, reported_samples: int | None = None) -> None:
        """Pass the iterations since the last step to the session, and ``refresh``."""
        worker = self.worker
        job = self._job
        share = self._uncounted
        self._uncounted = 0.0
        self._report_state()
        if reported_samples is not None:
            worker.note({"samples": reported_samples})
        samples = job.convert(share * self._job_samples)
        self._steps += 1
        self._samples += share * self._job_samples
        job.update(self._steps, self._samples)
        worker.step(samples if worker.is_main else 0)  # the first rank counts for all
        self.refresh(position)
        self._has_just_read = True

    @property
    def share(self) -> float:
        """The run's progress, which includes all steps of this node."""
        return self._job.share

    def refresh(self, position: int) -> None:
        """Read the run's progress."""
        self.run_state = run_state = self.worker.run_state
        self._has_just_read = False
        self.is_ended = run_state.stop_reason is StopReason.ENDED
        if run_state.loops:
            self._hear_of_cap(position)
        self.is_shared |= run_state.live > 1
        if self.is_shared:
            self.done = self._reported_iterations()

    def _reported_iterations(self) -> int:
        share = self._job.share_at(self.run_state)
        if self.is_ended:
            share = self._job.committed_share(self.run_state)
        iterations = self.timeline.iteration_at(share)
        is_open = self._job.total_samples and not self.run_state.is_finished
        return min(iterations, self.timeline.stop - 1) if is_open else iterations

    def _report_state(self) -> None:
        """Let the node's snapshots carry what other nodes' loops cannot find out themselves."""
        pattern = self._pattern
        known = pattern.accumulation, pattern.rest, self.cap
        if self._reported != known:
            self._reported = known
            cap = self.cap or (1.0, 0)
            self.worker.report_loop(LoopState(pattern.accumulation, pattern.rest.value, *cap))

    # The length of an epoch

    @property
    def whole_epochs(self) -> int:
        """The job's epochs, if it consists of whole ones; else 0."""
        epochs = round(self.timeline.epochs * (1 - self._job.first_share), DIGITS)
        return int(epochs) if epochs.is_integer() else 0

    def use_loader(self, batches: int, position: int) -> None:
        """Let the epochs from ``position`` on be passes over a loader of this size."""
        if batches != self._batches:
            self.worker.end_by_count()
            self._batches = batches
            self._resize(self.timeline.epoch_of(position))

    def set_cap(self, fraction: float | None, since: int, position: int) -> None:
        """Let each epoch from ``since`` on end after a ``fraction`` of the loader, or after all."""
        self._may_hear_of_cap = False
        self.cap = None if fraction is None else (fraction, since)
        before = self.timeline.iteration_share
        self._resize(since)
        own = min(self._iterations, max(position - self.timeline.first_iteration, 0))
        self._uncounted += own * (self.timeline.iteration_share - before)

    def _resize(self, since: int) -> None:
        fraction, _ = self.cap or (1.0, 0)
        self.timeline = self.timeline.resized(max(round(fraction * self._batches), 1), since)
        self.done = min(self.done, self._reported_iterations())

    def _hear_of_cap(self, position: int) -> None:
        for state in self.run_state.loops:
            if self._may_hear_of_cap and state.cap < 1:
                self.set_cap(state.cap, state.capped_since, position)

    def add_rest(self) -> None:
        """Count all that the run lacks as done, since the script's last capped epoch has ended."""
        self._uncounted = max(self._uncounted, 1 - (self.worker.run_state.progress or 1.0))

    def count_rest(self) -> None:
        """Count the iterations that no step has followed."""
        if self._uncounted * self._job_samples >= 0.5:
            self.count_step(self.timeline.stop)
