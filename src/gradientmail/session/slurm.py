"""Names the node of a task in a Slurm array."""

import itertools
import os
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

from gradientmail.core.exchange.node_ids import learner_id_of


@cache
def array_task_id() -> str | None:
    """An id that a task of a Slurm array gets again when it is requeued; None elsewhere.

    A task may start several nodes. Slurm numbers those of ``srun``, and a lock numbers the rest.
    """
    job, task = (os.environ.get(f"SLURM_ARRAY_{name}_ID") for name in ("JOB", "TASK"))
    if not job or not task:
        return None
    import fcntl

    name = learner_id_of(f"slurm-{job}-{task}-{os.environ.get('SLURM_PROCID', '0')}")
    with suppress(OSError):  # without locks, the node is unnamed
        path = Path(tempfile.gettempdir(), f"gradientmail-{name}")
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        for slot in itertools.count():
            with suppress(BlockingIOError):
                fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, slot)
                return f"{name}-{slot}" if slot else name.removesuffix("-0")
    return None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=array_task_id.cache_clear)
