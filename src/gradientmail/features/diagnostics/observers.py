"""Turns a node's observations of its run and model into warnings and progress reports.

Most of these checks are *observers*, which take the facts of ``node/syncer/facts.py`` and yield
events. None of them changes a run.
"""

from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.syncer.facts import Fact, Observe
from gradientmail.core.syncer.settings import Settings
from gradientmail.events import Callback
from gradientmail.features.diagnostics.attendance import Attendance, Departure, QuorumWait, Solitude
from gradientmail.features.diagnostics.costs import Egress
from gradientmail.features.diagnostics.model import Movement, Outliers
from gradientmail.features.diagnostics.progress import ProgressReporter
from gradientmail.node.run import Run
from gradientmail.utils.clock import Clock


def observer(
    run: Run,
    settings: Settings,
    clock: Clock,
    emit: Callback,
    *,
    mailbox: str = "",
    cloud: str = "",
    shared_state: SharedState,
) -> Observe:
    """A function that passes each fact to all observers, and emits their events."""
    observers = (
        Attendance(settings.learner, clock, shared_state),
        Solitude(settings.learner, mailbox),
        QuorumWait(run.algorithm.quorum_size, settings.poll_interval, clock),
        Departure(len(run.fragments), shared_state),
        Outliers(),
        Egress(run, cloud),
        Movement(len(run.fragments)),
        ProgressReporter(
            settings.learner,
            len(run.fragments),
            clock,
            lambda: shared_state.exchange_share,
            run.algorithm.total_samples,
            run.manifest.unit_name,
        ),
    )

    def observe(fact: Fact) -> None:
        for diagnostic in observers:
            for event in diagnostic.observe(fact):
                emit(event)

    return observe
