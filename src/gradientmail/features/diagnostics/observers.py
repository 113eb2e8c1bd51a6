"""Turns a node's observations of its run and model into warnings and progress reports.

Most of these checks are *observers*, which take the facts of ``core/syncer/facts.py`` and yield
events. None of them changes a run.
"""

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.syncer.facts import Fact, Observe
from gradientmail.core.syncer.settings import Settings
from gradientmail.events import Callback
from gradientmail.features.diagnostics.attendance import (
    Attendance,
    LeavingNotice,
    QuorumWait,
    Solitude,
)
from gradientmail.features.diagnostics.costs import Egress
from gradientmail.features.diagnostics.model import Movement, Outliers
from gradientmail.features.diagnostics.progress import ProgressReporter
from gradientmail.features.job.fields import JobManifest
from gradientmail.features.job.state import JobState
from gradientmail.utils.clock import Clock


def observer(
    run: ConfiguredRun,
    settings: Settings,
    clock: Clock,
    emit: Callback,
    *,
    mailbox: str = "",
    cloud: str = "",
    job: JobState,
) -> Observe:
    """A function that passes each fact to all observers, and emits their events."""
    observers = (
        Attendance(settings.learner, clock, job),
        Solitude(settings.learner, mailbox),
        QuorumWait(run.algorithm.quorum_size, settings.poll_interval, clock),
        LeavingNotice(len(run.fragments), job),
        *([Outliers()] if run.rules.guard else []),
        *([Egress(run, cloud)] if cloud else []),
        Movement(len(run.fragments)),
        ProgressReporter(
            settings.learner,
            len(run.fragments),
            clock,
            lambda: job.shared.exchange_share,
            run.algorithm.total_samples,
            JobManifest.of(run.manifest).unit_name,
        ),
    )

    def observe(fact: Fact) -> None:
        for diagnostic in observers:
            for event in diagnostic.observe(fact):
                emit(event)

    return observe
