"""Checks that a node's job, the training that its script plans, fits the run that it has joined.

A finished run refuses a different job, which would train nothing and save the old model as its own.
An unfinished run accepts any node, but the node warns if its planned length or its checkpoint's
step does not match the run.
"""

import math
from dataclasses import replace
from functools import partial

from gradientmail.events import JobCaution
from gradientmail.mailbox.base import Mailbox
from gradientmail.node.run import lengthening, other_job
from gradientmail.session.job.comparison import settings_of
from gradientmail.session.job.description import (
    ROUNDING,
    Job,
    enter_job,
    find_difference,
    recorded_jobs,
)
from gradientmail.session.job.job_worker import ask_store
from gradientmail.session.job.plan import UNITS
from gradientmail.session.job.progress import JobProgress

SHORT = 0.25
"""A run that is shorter than this fraction of a node's plan was not meant for that job."""
SMALL_GAP = 0.05
"""A checkpoint may be ahead of the run by this fraction of the job."""


def check_job(progress: JobProgress, job: Job | None) -> Job | None:
    """Raise ``RunConfigMismatch`` if the run is another job's, and finished. Otherwise warn.

    Returns ``job`` as the run records it; None if the run has no length. All ranks must call this.
    """
    if job is not None and progress.total_samples:
        job = replace(job, steps=int(progress.plan.steps) if _has_plan(progress) else 0)
        if progress.worker.run_state.is_finished:
            _refuse_other_job(progress, job)
        else:
            ask_store(progress.worker, partial(enter_job, job=job))
    if job is not None and not progress.worker.run_state.is_finished:
        broadcast = progress.worker.broadcast
        progress.worker.compare(
            settings_of(job, progress.plan, 1 if broadcast is None else broadcast.ranks)
        )
    if progress.scale is None:
        progress.on_scale = partial(_compare_length, progress)
    else:
        _compare_length(progress)
    _compare_position(progress)
    return job if progress.total_samples else None


def _has_plan(progress: JobProgress) -> bool:
    """Whether the node both plans the whole job and counts its steps by that plan."""
    return progress.plan.sets_length and progress.count == progress.plan.count


def _refuse_other_job(progress: JobProgress, job: Job) -> None:
    plan = progress.plan
    creator_step = _creator_step(progress)

    async def has_a_nodes_length(mailbox: Mailbox) -> bool:
        """Whether the job plans what a node of the run would plan with the same batching."""
        recorded = await recorded_jobs(mailbox)
        epochs = job.settings.get("loop.epochs")
        if epochs and any(other.settings.get("loop.epochs") == epochs for other in recorded):
            # The node may have data of its own, but a far shorter run was a trial on a subset.
            return progress.total_samples >= SHORT * _wanted_length(progress)
        if plans := {other.steps for other in recorded if other.batching == job.batching}:
            return job.steps in plans or _has_the_runs_length(progress)
        if any(job.differs_only_in_accumulation(other) for other in recorded):
            return has_about_the_runs_length(progress)
        is_unknown = plan.count == "loop" and not recorded  # then nothing can be compared
        return is_unknown or _has_the_runs_length(progress) or has_about_the_runs_length(progress)

    is_compared = _has_plan(progress) and plan.is_comparable
    if is_compared and not ask_store(progress.worker, has_a_nodes_length):
        wanted = _wanted_length(progress)
        is_longer = wanted > progress.total_samples
        raise other_job(_planned(progress, "it"), wanted if is_longer else None)
    finding = partial(find_difference, job=job, creator_step=creator_step)
    if difference := ask_store(progress.worker, finding):
        raise other_job(difference)


def _planned(progress: JobProgress, subject: str) -> str:
    plan = progress.plan
    unit = "iterations" if plan.count == "loop" else "steps"
    size = "" if plan.stands_in else f" of {plan.step_samples} examples"
    return f"{subject} plans {int(plan.steps)} {unit}{size}"


def _creator_step(progress: JobProgress) -> int:
    """The examples in a step of the run's creator; 0 if the run does not record them."""
    return progress.stored_unit.step_samples if progress.stored_unit else 0


def _shared_scale(progress: JobProgress) -> float:
    """The run's samples in one example of any of its nodes. A loop's scale is only its own."""
    return 1.0 if progress.count == "loop" else float(progress.scale or 1)


def _wanted_length(progress: JobProgress) -> int:
    return round(progress.plan.samples * _shared_scale(progress))


def _has_the_runs_length(progress: JobProgress) -> bool:
    """Whether the node plans the steps of the run's creator, or the run's samples."""
    plan = progress.plan
    creator_step = _creator_step(progress)
    if progress.total_samples == plan.steps * creator_step:
        return True
    is_like_creator = creator_step == plan.step_samples and _shared_scale(progress) == 1
    return not is_like_creator and has_about_the_runs_length(progress)


def has_about_the_runs_length(progress: JobProgress) -> bool:
    """Whether the node plans the run's samples, except for rounding to whole steps."""
    plan = progress.plan
    wanted = _wanted_length(progress)
    larger_step = max(plan.step_samples * _shared_scale(progress), _creator_step(progress))
    slack = max(ROUNDING * wanted, plan.epochs * larger_step)
    return progress.total_samples > 0 and abs(wanted - progress.total_samples) <= slack


def _compare_length(progress: JobProgress) -> None:
    """Warn if the plan's length is not the run's."""
    plan = progress.plan
    total = progress.total_samples or None
    if not plan.sets_length:
        return
    if not _has_plan(progress):
        detail = (
            'total_samples="trainer" has no effect, because the run already exists and counts '
            f"{UNITS[progress.count]}. This node counts the same way, up to the run's "
            f"total_samples={total}"
        )
        advice = "To change that number, use gradientmail fork URL NEW_URL --set total_samples=N"
    elif plan.count == "loop" and total is None:
        detail = (
            "the run was created without a length, so it scales no learning rate, and the nodes "
            "may end with different models"
        )
        advice = (
            "In a new run, call session.epochs or session.steps before any other use of the session"
        )
    elif plan.is_comparable and not _has_the_runs_length(progress):
        subject = "this loop" if plan.count == "loop" else "this trainer"
        detail = f"{_planned(progress, subject)}, but the run keeps its total_samples={total}"
        advice = lengthening(_wanted_length(progress))
        if plan.count == "loop":
            detail += ", so the loop is scaled to that length"
        elif progress.stored_unit is None:
            detail += (
                ". The run does not record its unit: if other nodes count tokens, this node gets "
                'far too little weight, so omit total_samples="trainer"'
            )
    else:
        return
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
