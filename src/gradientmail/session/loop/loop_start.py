"""Computes where a training loop begins in a run, from what the other nodes have recorded."""

from dataclasses import dataclass, replace

from gradientmail.features.job.fields import LoopState
from gradientmail.session.loop.shared_run import SharedRun
from gradientmail.session.loop.step_pattern import StepCount
from gradientmail.session.loop.timeline import LoopData, LoopLength, Rest, Timeline

SMALL_GAP = 0.05
"""The fraction of a job by which a checkpoint may be ahead of the run."""


@dataclass(frozen=True, kw_only=True)
class LoopStart:
    """The state in which a node's loop begins."""

    timeline: Timeline
    first_epoch: int
    """The number of the job's first epoch or step: 0 or 1."""
    is_from_start: bool
    """False in a fork, and in a run that began with a checkpoint."""
    stated: int
    """The position at which the script's own range begins."""
    position: int
    unreported: int
    """The iterations that the script's checkpoint has, and that never reached the run."""
    cap: float
    """As in ``LoopState``."""
    stride: float
    """As in ``LoopState``."""

    def step_count(self) -> StepCount:
        """Return the job's steps so far, for a script whose steps may have no one size."""
        timeline = self.timeline
        if self.stride <= 0:
            steps = timeline.steps_before(self.position)
            return StepCount(self.position, steps, timeline.accumulation)
        return StepCount(
            self.position, (self.position - timeline.origin) / self.stride, self.stride
        )


def start_in(run: SharedRun, length: LoopLength, data: LoopData) -> LoopStart:
    """Return where a loop of this ``length`` begins, right after its node has joined."""
    has_epochs = length.unit == "epochs"
    timeline, stated = Timeline.of(length, data)
    one = timeline.start_of(1) if has_epochs else 1
    run_start = timeline.position_at(run.job.first_share)
    first_epoch = int(bool(run_start) and (length.span.start == 1 or run_start == one))
    timeline = replace(timeline, origin=one * first_epoch)
    timeline = with_recorded_steps(
        timeline, run, has_epochs=has_epochs, is_stated=data.accumulation is not None
    )

    record = run.state.loops[-1] if run.state.loops else LoopState()
    cap = min(record.cap, 1.0) if has_epochs and not run.state.is_finished else 1.0
    if cap < 1:  # the epochs so far have been that much shorter
        batches = timeline.epoch_length
        timeline = timeline.resized(max(round(cap * batches), 1), first_epoch)
        timeline = timeline.resized(batches, timeline.epoch_of(run.position_in(timeline)))
    if has_epochs:
        stated = timeline.start_of(length.span.start)

    done = run.position_in(timeline)
    continues_checkpoint = 0 <= stated - done <= SMALL_GAP * timeline.stop
    if continues_checkpoint:
        position = stated
    elif done < timeline.stop:
        position = timeline.step_start(done)
    else:  # a loop over steps still gets the last number
        position = done if has_epochs else timeline.stop - 1
    return LoopStart(
        timeline=timeline,
        first_epoch=first_epoch,
        is_from_start=run_start == timeline.origin,
        stated=stated,
        position=position,
        unreported=stated - done if continues_checkpoint else 0,
        cap=cap,
        stride=record.stride,
    )


def with_recorded_steps(
    timeline: Timeline, run: SharedRun, *, has_epochs: bool, is_stated: bool
) -> Timeline:
    """Return the timeline with the kind of steps that the run's newest record has, if it has one.

    The accumulation is converted to this node's batch size, unless it ``is_stated`` by the script.
    """
    if not run.state.loops:
        return timeline
    record = run.state.loops[-1]
    timeline = replace(timeline, dropped=min(record.dropped, has_epochs))
    if is_stated:
        return timeline
    own = run.job.plan.steps
    accumulation = max(round(record.accumulation * own / (record.iterations or own)), 1)
    rest = Rest(min(record.rest, max(Rest))) if has_epochs else timeline.rest
    return replace(timeline, accumulation=accumulation, rest=rest)
