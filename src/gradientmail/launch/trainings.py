"""What happens around a training below ``gradientmail run``, whatever the framework."""

import os
import signal
import sys
import threading
from collections.abc import Callable

from gradientmail.errors import GradientMailError
from gradientmail.events.reporting import logger
from gradientmail.events.spelling import use_flags
from gradientmail.launch.folder import LaunchFolder
from gradientmail.mailbox.s3.errors import KEY_VARIABLE
from gradientmail.mailbox.urls import open_with_key


def make_callback[T](callback_class: Callable[..., T]) -> T:
    """Make a framework's ``GradientMailCallback`` as the command line has asked."""
    use_flags()
    arguments = LaunchFolder.inherited().read_arguments()
    customer_key = os.environ.get(KEY_VARIABLE)
    if customer_key:
        arguments["mailbox"] = open_with_key(arguments["mailbox"], customer_key)
    if threading.current_thread() is threading.main_thread():  # no other can catch signals
        arguments["stop_on"] = (signal.SIGTERM, signal.SIGHUP)
    return callback_class(**arguments)


def begin() -> None:
    """Record that a trainer is about to join. Raises ``GradientMailError`` for a later training."""
    folder = LaunchFolder.inherited()
    if folder.has_reached("finished"):
        raise GradientMailError(
            "this command begins a second training, whose model would be overwritten by the result "
            "of the first. Start each training with its own gradientmail run and mailbox, or give "
            "each trainer a GradientMailCallback"
        )
    folder.mark("joined")


def begin_with_own_callback() -> None:
    """Record that a trainer joins by a callback that its script has added."""
    logger.warning(
        "the trainer has its own GradientMailCallback, so the mailbox and the flags of "
        "gradientmail run have no effect"
    )
    LaunchFolder.inherited().mark("joined")


def end(stop_signal: int | None) -> None:
    """Record that the trainer has left the run. After a signal, end the process.

    The script knows nothing of the signal, and would evaluate and publish a half-trained model.
    """
    folder = LaunchFolder.inherited()
    if stop_signal:
        folder.mark("preempted")
        sys.exit(128 + stop_signal)
    folder.mark("finished")
