"""Tells a node how its plan relates to the run's length and position. ``admission.py`` refuses."""

import math

from gradientmail.events import JobCaution
from gradientmail.events.reporting import inform
from gradientmail.features.admission.comparison import ROUNDING
from gradientmail.session.job.progress import JobProgress

SHORT = 0.25
"""A run that is shorter than this fraction of a node's plan was not meant for that job."""
SMALL_GAP = 0.05
"""A checkpoint may be ahead of the run by this fraction of the job."""


def check_plan(progress: JobProgress) -> None:
    """Say if the node follows a length that is not its plan's, and warn of its checkpoint."""
    if progress.plan.sets_length and progress.worker.is_main:
        _compare_length(progress)
    _compare_position(progress)


def _compare_length(progress: JobProgress) -> None:
    """A run gets another length than its job's from ``total_samples``, or as a fork."""
    plan = progress.plan
    total = progress.total_samples
    if plan.count == "loop" and not total:
        detail = (
            "the run was created without a length, so it scales no learning rate, and the nodes "
            "may end with different models"
        )
        advice = (
            "In a new run, call session.epochs or session.steps before any other use of the session"
        )
        progress.worker.emit(JobCaution(subject="length", detail=detail, advice=advice))
    elif progress.count != plan.count:
        inform(f"this node counts as the run does, up to its total_samples={total or None}")
    elif plan.is_comparable and abs(plan.samples - total) > ROUNDING * total + plan.step_samples:
        inform(f"this node plans {plan.samples} samples, and follows the run, which has {total}")
        if plan.count == "trainer" and progress.stored_unit is None:
            detail = (
                "the run does not record its unit: if other nodes count tokens, this node gets far "
                "too little weight"
            )
            advice = 'In that case, omit total_samples="trainer"'
            progress.worker.emit(JobCaution(subject="length", detail=detail, advice=advice))


def _compare_position(progress: JobProgress) -> None:
    """Warn if the node's checkpoint is far ahead of the run, so that its schedule goes back."""
    plan = progress.plan
    if not (plan.done and plan.is_comparable and progress.has_end(plan.steps)):
        return
    done = plan.done / plan.steps
    if progress.share == 0 and plan.count != "loop":
        detail = (
            f"the checkpoint is at step {plan.done} of {int(plan.steps)}, but the run is at its "
            "start, so a schedule that follows the run starts over"
        )
        advice = (
            'To continue from the checkpoint\'s step, start a new run with total_samples="trainer"'
        )
    elif plan.count == "loop" and done - progress.share > SMALL_GAP:
        detail = (
            f"the script resumes at {done:.0%} of its training, but the run is at "
            f"{progress.share:.0%}, and continues from there"
        )
        advice = "If the checkpoint is from another run, start again without it"
    else:
        return
    progress.worker.emit(JobCaution(subject="position", detail=detail, advice=advice))


def warn_if_short(progress: JobProgress, step_samples: int, unit: str) -> None:
    """After a trainer's first step, warn if ``total_samples`` seems to be in the wrong unit."""
    steps = progress.plan.steps
    total = progress.total_samples
    if progress.has_end(steps) and total < SHORT * steps * step_samples:
        detail = (
            f"total_samples={total} counts {unit} here, about {step_samples} per step, so the run "
            f"will end after about {math.ceil(total / step_samples)} of the trainer's "
            f"{int(steps)} steps"
        )
        advice = (
            "To run all of them, start a new run with "
            'GradientMailCallback(mailbox, total_samples="trainer")'
        )
        progress.worker.emit(JobCaution(subject="unit", detail=detail, advice=advice))
