"""Makes a process exit with a failure if it has left a job unfinished.

Nothing is raised when the node leaves, so the script goes on after its loop, and can save a
checkpoint. A later session of the same run takes the verdict over, as the next stage of a job does.
"""

import sys
from collections.abc import Callable
from functools import partial

from gradientmail.events.reporting import inform
from gradientmail.features.departures.causes import SIGNAL_STATUS
from gradientmail.session.exit_hook import ExitHook

_unfinished: dict[str, tuple[int, ExitHook]] = {}
"""By the id of each run that this process has left unfinished, the status and its hook."""


def expect(run_id: str, status: int) -> None:
    """Let the process exit with ``status``, unless it joins the run again."""
    forget(run_id)
    _unfinished[run_id] = status, ExitHook(partial(apply, run_id), is_last=True)


def of_run(run_id: str) -> int:
    """Return the status that is expected because of this run; 0 if there is none."""
    return _unfinished[run_id][0] if run_id in _unfinished else 0


def forget(run_id: str) -> None:
    """Withdraw the status that is expected because of this run."""
    if run_id in _unfinished:
        _, hook = _unfinished.pop(run_id)
        hook.cancel()


def forget_all() -> None:
    """Leave the exit status to the script."""
    for run_id in [*_unfinished]:
        forget(run_id)


def exit_before_other_run(find_run_id: Callable[[], str | None]) -> None:
    """After a stop signal has left a job unfinished, exit instead of joining another run.

    That run would begin with half-trained weights, and would keep them after a restart. At a
    prompt, the user decides what comes next.
    """
    signalled = [run_id for run_id in _unfinished if of_run(run_id) > SIGNAL_STATUS]
    if signalled and not hasattr(sys, "ps1") and find_run_id() not in signalled:
        inform("a signal has ended an unfinished job, so this process exits before its next one")
        raise SystemExit(of_run(signalled[0]))


def apply(run_id: str, error: BaseException | None) -> None:
    """Raise ``SystemExit`` with the run's status, unless ``error`` fails the process anyway."""
    status = of_run(run_id)
    is_success = error is None or (isinstance(error, SystemExit) and not error.code)
    if status and is_success:
        raise SystemExit(status)
