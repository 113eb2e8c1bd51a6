"""Records in the run that early stopping has ended training, so that a restart does not train."""

import json
from dataclasses import replace

from gradientmail.events import JobCaution
from gradientmail.events.reporting import in_words
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.session.job.checks import has_about_the_runs_length
from gradientmail.session.job.description import Job, find_early_stops, record_job
from gradientmail.session.job.job_worker import ask_store
from gradientmail.session.job.progress import JobProgress

RECORD_SECONDS = 10.0
"""Seconds that a closed session waits for the store to record an early stop."""


def data_of_early_stops(progress: JobProgress, job: Job | None) -> list[str]:
    """Return the ``Job.data`` of each early stop of this job that no commit has followed."""
    run_state = progress.worker.run_state
    if job is None or not job.early_stopping or run_state.stopping or run_state.rounds_seen < 0:
        return []
    has_length = job.steps > 0 and has_about_the_runs_length(progress)

    async def find(mailbox: Mailbox) -> str:
        stops = await find_early_stops(mailbox, job, run_state.rounds_seen)
        return json.dumps([stop.data for stop in stops if stop.steps == job.steps or has_length])

    return json.loads(ask_store(progress.worker, find) or "[]")


def record_early_stop(progress: JobProgress, job: Job | None, data: str) -> None:
    """After ``close``, record that early stopping has ended this job. Not a collective call."""
    worker = progress.worker
    if job is None or worker.store is None:
        return
    job = replace(job, stopped_at=worker.run_state.rounds_seen, data=data)
    store = BlockingMailbox(worker.store, "gradientmail-job")
    try:
        store.call(record_job(store.mailbox, job), RECORD_SECONDS)
    except Exception as error:  # the script has not saved its model yet
        detail = f"the early stop is not recorded ({in_words(error)})"
        worker.emit(JobCaution(subject="early stop", detail=detail, advice="A restart trains on"))
    finally:
        store.stop()
