"""Makes the callback for any trainer under ``gradientmail run``, and records its start and end."""

import signal
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager

from gradientmail.errors import GradientMailError, TrainingIncomplete
from gradientmail.events.advice import NEW_RUN, advised
from gradientmail.events.reporting import print_from
from gradientmail.features.departures.causes import STOPPED_STATUS
from gradientmail.integrations.common.options import KeyedSweep
from gradientmail.integrations.common.sweep import Trial
from gradientmail.session.launch import Launch, note_joining
from gradientmail.utils.launch_folder import LaunchFolder

_trials: list[int] = []
"""The trials that this process has taken."""


class _CommandSweep(KeyedSweep):
    """A sweep whose trials may be in several processes, one after the other.

    A process that dies in a trial is taken to start over, as under ``torchrun --max-restarts``.
    """

    @contextmanager
    def joining(self, trial: Trial) -> Generator[None]:
        folder = LaunchFolder.inherited()
        for number in _trials:
            folder.note_trial(number, is_taken=False)
        _trials.append(trial.number)
        with super().joining(trial):
            yield


def use_terminal() -> None:
    """From now on, print this process's lines as the command line has asked."""
    print_from(LaunchFolder.inherited().read_arguments()["level"])


def make_callback[T](callback_class: Callable[..., T], stop_on: list[int], **more: object) -> T:
    """Make a framework's ``GradientMailCallback`` as the command line has asked, and with ``more``.

    The callback keeps the list ``stop_on``, which ``begin`` may still shorten.
    """
    launch = Launch.inherited()
    flags = launch.flags
    mailbox, options = launch.applied(None, {}, is_sweep="sweep" in flags)
    options["total_samples"] = None if "count" in flags else "trainer"
    options["count"] = flags.get("count", "auto")
    options["deal"] = flags.get("deal", True)
    if "sweep" in flags:
        options["sweep"] = _CommandSweep(mailbox, LaunchFolder.inherited().read_trials())
    return callback_class(mailbox=mailbox, **options, **more, stop_on=stop_on)


def stop_signals() -> list[int]:
    """The signals that end a node. Only the main thread can catch any."""
    is_main = threading.current_thread() is threading.main_thread()
    return [signal.SIGTERM, signal.SIGHUP] if is_main else []


def refuse_second() -> None:
    """Raise ``GradientMailError`` if the command has ended its only training already."""
    folder = LaunchFolder.inherited()
    if folder.has_reached("finished") and not folder.read_arguments().get("sweep"):
        folder.mark("final")
        raise GradientMailError(
            "this command starts a second training job, whose model would be overwritten by the "
            "result of the first. To give each job a run of its own, start the command with "
            + advised("run", NEW_RUN, sweep=True)
        )


def begin(stop_on: list[int] | None = None) -> None:
    """Record that a trainer is about to join. Raises ``GradientMailError`` for a later training.

    If the script or its trainer handles SIGHUP by now, that signal is taken out of ``stop_on``.
    """
    refuse_second()
    if stop_on and signal.SIGHUP in stop_on and callable(signal.getsignal(signal.SIGHUP)):
        stop_on.remove(signal.SIGHUP)
        LaunchFolder.inherited().mark("catches-hangup")
    note_joining()


def fail_later(failure: TrainingIncomplete) -> None:
    """Let the script save its model. ``gradientmail run`` reports ``failure`` after it exits."""
    try:
        LaunchFolder.inherited().write_failure(str(failure))
    except OSError:  # the disk is full
        raise failure from None


def end(stop_signal: int | None, *, is_stopped: bool = False) -> None:
    """Record that the trainer has left. After a signal or ``gradientmail stop``, end the process.

    The script would go on to evaluate and publish a half-trained model. If it has a handler of its
    own for the signal, that runs first.
    """
    folder = LaunchFolder.inherited()
    if stop_signal:
        folder.mark("preempted")
        if callable(signal.getsignal(stop_signal)):
            signal.raise_signal(stop_signal)
        sys.exit(128 + stop_signal)
    if is_stopped and not folder.read_arguments().get("allow_unfinished"):
        folder.mark("stopped")
        sys.exit(STOPPED_STATUS)
    for number in _trials:
        folder.note_trial(number, is_taken=True)
    folder.mark("finished")
