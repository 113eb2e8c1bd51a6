"""Warns a node that joins a finished, stopped or idle run, which its user may not have meant."""

from collections.abc import Callable
from typing import Literal

from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.features.diagnostics.fields import TalliedRound
from gradientmail.features.job.run_end import ending_of


def resumed_state(
    poller: RunPoller, learner: str, now: float | None, has_other_weights: Callable[[], bool]
) -> Literal["finished", "ended", "stopped", "idle"] | None:
    """The state for ``RunResumed``; None if there is nothing to say. ``now`` is wall time."""
    latest = poller.commit_log.latest
    if ending_of(poller).is_due:
        return "finished" if ending_of(poller).ledger.is_finished else "ended"
    if latest is not None and ending_of(poller).stops.is_passed(latest):
        return "stopped"
    return "idle" if _is_idle(poller, learner, now or 0.0) and has_other_weights() else None


def _is_idle(poller: RunPoller, learner: str, now: float) -> bool:
    """Whether no other node is training, to judge by the recent rounds.

    A lease alone proves nothing: it may be a killed node's, or that of one that starts too.
    """
    others = poller.roster.present - {learner}
    records = list(poller.commit_log.history.values())
    if not records:
        return not others
    times = [TalliedRound.of(record).closed_at or now for record in records]
    is_overdue = now - max(times) > poller.roster.book.longest_timeout + max(times) - min(times)
    contributors = {part.learner for record in records for part in record.participants}
    return is_overdue or contributors.isdisjoint(others)
