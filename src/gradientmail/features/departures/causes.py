"""Turns what has ended a session into the reason that its node records in the run."""

import errno
import os
import re
import signal
from contextlib import suppress
from typing import NamedTuple

from gradientmail.errors import GradientMailError, SessionClosed, TrainingIncomplete
from gradientmail.events.texts import one_line
from gradientmail.features.job.stop_reasons import RUN_IS_OVER, StopReason

SIGNAL_STATUS = 128
"""By the shell's convention, a program that a signal ends exits with this plus its number."""
UNFINISHED_STATUS = 3
"""The exit status if a run is unfinished, as after a trainer has reached a limit of its own."""
STOPPED_STATUS = 4
"""The exit status of a node that ``gradientmail stop`` has ended. Nothing should restart it."""
OUT_OF_MEMORY = re.compile(r"out ?of ?memory|allocate memory|resource_?exhausted", re.IGNORECASE)


class Cause(NamedTuple):
    """Why a node has left, such as "preempted" and "SIGTERM", as its ``Departure`` records it."""

    reason: str
    detail: str = ""


HUNG_UP = Cause("failed", "SIGHUP, which a closed terminal or login sends")
UNCLOSED = Cause("failed", "the program exited with its session still open")
LEFT_LOOP = Cause("stopped", "its script left the loop, by break or by an error that it caught")
LEFT_EPOCH = Cause("failed", "its script left an epoch, by break or by an error that it caught")
"""Without a ``with`` block, Python does not tell a loop which of the two has ended it."""
_STOPS = {StopReason.STOPPED: "gradientmail stop", StopReason.EARLY: "early stopping"}


def cause_of_stop(reason: StopReason, stop_signal: int | None) -> Cause:
    """Return the cause for a node that leaves without an error."""
    if reason in RUN_IS_OVER:
        return Cause("finished")
    if stop_signal:
        return _cause_of_signal(stop_signal)
    return Cause("stopped", _STOPS.get(reason, "its script"))


def cause_of_error(error: BaseException | None) -> Cause | None:
    """Return the cause for a node that ``error`` ends; None if that only asks it to leave."""
    if error is None or isinstance(error, GeneratorExit | SessionClosed):
        return None
    if isinstance(error, KeyboardInterrupt):
        return _cause_of_signal(signal.SIGINT)
    if isinstance(error, SystemExit):
        if error.code in (None, 0):
            return None
        if isinstance(error.code, int) and error.code - SIGNAL_STATUS in set(signal.Signals):
            return _cause_of_signal(error.code - SIGNAL_STATUS)
    return Cause("failed", _summary(error))


def is_effect_of_signal(error: BaseException | None) -> bool:
    """Whether an error that follows a stop signal is taken to be part of the preemption.

    A scheduler signals all processes of a job, and a ``DataLoader`` raises when its workers die.
    """
    return isinstance(error, Exception) and not isinstance(error, GradientMailError)


def _cause_of_signal(number: int) -> Cause:
    if number == signal.SIGHUP:
        return HUNG_UP
    if number == signal.SIGINT:
        return Cause("stopped", "Ctrl-C")
    return Cause("preempted", signal.Signals(number).name)


def _summary(error: BaseException) -> str:
    """Return the error's type, and a fixed phrase for its kind. Its text may hold a secret."""
    name = type(error).__name__
    phrase = ""
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        phrase = str(error.code)
    elif isinstance(error, OSError) and type(error.errno) is int and error.errno in errno.errorcode:
        phrase = os.strerror(error.errno)
    elif isinstance(error, TrainingIncomplete):
        phrase = str(error).partition(":")[0]  # the rest names local files
    else:
        with suppress(Exception):  # it may not be printable
            phrase = "out of memory" if OUT_OF_MEMORY.search(f"{name} {error}") else ""
    return one_line(f"{name}: {phrase}" if phrase else name)
