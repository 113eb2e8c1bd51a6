"""Keeps the logs of nodes apart that are configured with the same path.

The first node keeps the path, and every other adds ``_node-NAME`` to it. A hidden file beside the
log, the *claim*, names the first node. It is made before joining, since a logger may delete the old
log as soon as it is opened. As with checkpoints, an unnamed node reuses the path of an unnamed node
that is gone, since it may be that node's restart.

This module imports no framework.
"""

import fcntl
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import quote

from gradientmail.core.exchange.node_ids import default_learner_id, learner_id_of
from gradientmail.events.reporting import inform
from gradientmail.events.spelling import as_user_writes
from gradientmail.mailbox.base import Mailbox
from gradientmail.session.lookup import run_id_in
from gradientmail.session.slurm import array_task_id

INNER = "_node-"
"""What a node puts before its name in the name of a file or folder of its own."""
UNNAMED = "*"
"""The claim of a node that gets a new name at each start."""


def suffix_for(
    folder: str | Path,
    log: str,
    mailbox: Mailbox | str | Path,
    learner_id: str | None,
    undo: ExitStack,
) -> str:
    """Return what this node must add to the name of the ``log`` in ``folder``: nothing if first.

    A claim lasts while ``mailbox`` holds a run. Until then, a lock protects it, which ``undo``
    releases. A folder that is remote or read-only gets no claim.
    """
    if "://" in str(folder):
        return ""
    claim = Path(folder, f".gradientmail-{quote(log, safe='')}")
    try:
        claim.parent.mkdir(parents=True, exist_ok=True)
        file = undo.enter_context(claim.open("a+", encoding="ascii", errors="replace"))
    except OSError:
        return ""
    name = array_task_id() if learner_id is None else learner_id_of(learner_id)
    has_lock = is_locked = False
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        undo.callback(fcntl.flock, file, fcntl.LOCK_UN)  # forked workers share the descriptor
        has_lock = True
    except OSError as error:  # the file system may have no locks
        is_locked = isinstance(error, BlockingIOError)
    file.seek(0)
    owner = file.read()
    if owner == (name or UNNAMED) and (name or has_lock):
        return ""
    if not is_locked and not (owner and run_id_in(mailbox)):
        with suppress(OSError):
            file.truncate(0)
            file.write(name or UNNAMED)
            file.flush()
        return ""
    node = name or default_learner_id()
    inform(
        f"another node logs to {Path(folder, log)}, so this one adds {INNER}{node} to that name; "
        + as_user_writes("manage_outputs=False turns this off")
    )
    return INNER + node
