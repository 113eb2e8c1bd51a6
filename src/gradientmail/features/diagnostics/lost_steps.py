"""Warns a leaving node if few of its steps have reached a commit, or the run is unfinished."""

from collections.abc import Iterator

from gradientmail.core.run import Run
from gradientmail.events import NothingShared, RunUnfinished, StepsDropped
from gradientmail.features.job.counts import JobCounts
from gradientmail.features.job.state import RunState

LOW_SHARE = 0.5
"""A session warns if less than this share of its steps were merged, of those that could be."""
FAR_SHORT = 0.9
"""The last node warns if it leaves a run below this progress."""


def run_unfinished(run_state: RunState, counts: JobCounts) -> RunUnfinished | None:
    """The warning for the last node, if it has trained and now leaves early without being asked."""
    is_last = run_state.live == 1 and counts.step > counts.resumed_at and not run_state.stopping
    if is_last and run_state.progress is not None and run_state.progress < FAR_SHORT:
        return RunUnfinished(progress=run_state.progress)
    return None


def lost_steps(
    learner: str, run: Run, counts: JobCounts, *, moved_unseen: bool
) -> NothingShared | StepsDropped | None:
    """The warning for a session that has closed; None if enough of its steps were merged.

    ``moved_unseen`` means that the model has changed although ``step`` was never called.
    """
    made = counts.made()
    merged = [fragment.merged for fragment in counts.fragments]
    fragments = len(made)
    if counts.step == counts.resumed_at and not moved_unseen:
        return None
    if not any(merged):
        return NothingShared(
            learner=learner,
            steps=max(made),
            every=(run.algorithm.sync_every + fragments - 1) // fragments,
            fragments=fragments,
            of=fragments,
            flushes=run.algorithm.flush_on_close,
        )
    if sum(merged) < LOW_SHARE * (sum(made) - counts.in_transit):
        mean_made = round(sum(made) / fragments)
        mean_merged = sum(merged) // fragments
        return StepsDropped(learner=learner, steps=mean_made - mean_merged, of=mean_made)
    return None


def skipped_flush(learner: str, run: Run, counts: JobCounts) -> Iterator[StepsDropped]:
    """The warning for a session whose flush was skipped by ``sys.exit`` or a closed generator."""
    steps = max(counts.made())
    last = max(counts.unmerged(fragment.index)[0] for fragment in run.fragments)
    if run.algorithm.flush_on_close and last:
        yield StepsDropped(learner=learner, steps=last, of=steps, exited=True)
