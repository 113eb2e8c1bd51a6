"""What a callback does if its trainer reaches a limit of its own before the run's end."""

from gradientmail.events import JobCaution
from gradientmail.features.departures.causes import UNFINISHED_STATUS
from gradientmail.integrations.common.planned_session import PlannedSession


def tell_of_rest(session: PlannedSession) -> None:
    """Warn if the trainer has ended before the run."""
    if session.progress is not None and not session.stopping:
        detail = (
            "this trainer has reached its own limit of steps or epochs at "
            f"{int(100 * session.progress)}% of the run, so its model is not the run's result"
        )
        advice = "To continue, start it again"
        session.job.worker.emit(JobCaution(subject="own limit", detail=detail, advice=advice))


def fail_at_own_limit(session: PlannedSession) -> None:
    """After leaving at the limit of steps or epochs, fail the process if the run is unfinished.

    A lone script that has itself ended epochs early has the plain script's model, as after a
    ``break``, and does not fail.
    """
    if not (session.job.is_whole_job and session.job.has_left_out_steps):
        session.leave_unfinished(UNFINISHED_STATUS)
