"""Tells a node that is merely late from a script that is started at a finished run.

The first may have the run's model, and the second must not mistake that for its result. A node is
late if it has seen the run unfinished. So a session, a callback and ``gradientmail run`` look at
the run as soon as they have its address, and pass on what they saw in the argument ``restart``.
"""

import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from gradientmail.core.exchange import layout
from gradientmail.features.admission.admission import LATE
from gradientmail.features.job.keys import END, early_stop_key
from gradientmail.node.arguments import reopened, store_at
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run import read_run
from gradientmail.session.lookup import commit_log
from gradientmail.utils.loop_thread import LoopThread

LOOK_SECONDS = 10.0


async def is_unfinished(exchange: ExtendedExchange) -> bool:
    """Whether the mailbox holds no run that is finished, or that has stopped early."""
    manifest = await exchange.manifest()
    if manifest is None:
        return True
    run = read_run(manifest)
    commits = await commit_log(exchange, run)
    marks = {END, early_stop_key(commits.next_round)}
    is_marked = not marks.isdisjoint(await exchange.keys(layout.LEASES))
    return not (is_marked or run.ledger(commits.history.values()).is_finished)


def sees_unfinished(
    mailbox: Any, look: Callable[[ExtendedExchange], Coroutine[Any, Any, bool]] = is_unfinished
) -> bool:
    """Look at the mailbox once, without retries. If that fails, nothing has been seen."""
    if os.environ.get("RANK", "0") != "0":  # only a node's first rank uses the mailbox
        return False
    thread = LoopThread("gradientmail-look")
    with suppress(Exception):  # joining reports the error
        try:
            store = reopened(store_at(mailbox, create=False), create=False)
            return thread.call(look(ExtendedExchange(store)), LOOK_SECONDS)
        except FileNotFoundError:
            return True
        finally:
            thread.stop(LOOK_SECONDS)
    return False


def after_looking(mailbox: object, restart: object) -> Any:
    """Return the argument ``restart``, or ``LATE`` in place of False if the run is unfinished."""
    return LATE if restart is False and sees_unfinished(mailbox) else restart
