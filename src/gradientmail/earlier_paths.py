"""Keeps the import paths of earlier releases working, as aliases of the current modules.

For example, ``from gradientmail.clock import MonotonicClock`` imports from
``gradientmail.runtime.clock``. Both names refer to one module object, so a class is the same
whichever path a program uses.
"""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

PATHS = {
    "attendance": "watching.participation",
    "backend.cuda_copies": "backend.torch.cuda_copies",
    "backend.numpy_chunks": "backend.numpy.chunks",
    "backend.numpy_formats": "backend.numpy.formats",
    "backend.numpy_model": "backend.numpy.model",
    "backend.torch_chunks": "backend.torch.chunks",
    "backend.torch_device": "backend.torch.device",
    "backend.torch_formats": "backend.torch.formats",
    "backend.torch_memory": "backend.torch.memory",
    "backend.torch_model": "backend.torch.model",
    "backend.torch_names": "backend.torch.names",
    "backend.torch_sums": "backend.torch.sums",
    "blanks": "node.snapshot_buffers",
    "blocking": "mailbox.blocking",
    "buffers": "runtime.buffers",
    "calls": "runtime.daemon_calls",
    "checkpoint": "training.checkpoint",
    "clock": "runtime.clock",
    "collecting": "closing.collecting",
    "commands.bill": "operations.bill",
    "committing": "closing.committing",
    "courier": "node.courier",
    "deltas": "node.deltas",
    "due": "training.due",
    "election": "closing.election",
    "estimates": "watching.timing",
    "event": "events.base",
    "failures": "events.reporting",
    "forking": "runtime.fork_safety",
    "health": "events.problems",
    "holding": "closing.outer_state",
    "joining": "node.joining",
    "learner": "training.learner",
    "loop_thread": "runtime.loop_thread",
    "mailbox.lanes": "runtime.lanes",
    "mailbox.listing": "mailbox.filesystem.listing",
    "mailbox.os_errors": "mailbox.filesystem.os_errors",
    "mailbox.placing": "mailbox.filesystem.placing",
    "mailbox.s3.lanes": "runtime.lanes",
    "mailbox.s3_answers": "mailbox.s3.answers",
    "mailbox.s3_client": "mailbox.s3.client",
    "mailbox.s3_errors": "mailbox.s3.errors",
    "mailbox.s3_parts": "mailbox.s3.parts",
    "mailbox.s3_probe": "mailbox.s3.probe",
    "mailbox.s3_requests": "mailbox.s3.requests",
    "mailbox.s3_transfers": "mailbox.s3.transfers",
    "mailbox.staging": "mailbox.filesystem.staging",
    "opened": "runtime.open_sessions",
    "progress": "watching.progress",
    "rhythm": "watching.timing",
    "sweeping": "closing.sweeping",
    "syncer": "closing.syncer",
    "versions": "node.versions",
    "watch": "watching.watch",
}
"""Maps each earlier module path to the current one. Both are relative to ``gradientmail``."""


class EarlierPaths(MetaPathFinder, Loader):
    """Finds the modules of :data:`PATHS`, after every other finder has found nothing."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec for an earlier path, and ``None`` for any other."""
        del path, target
        today = PATHS.get(fullname.removeprefix("gradientmail."))
        if today is None or not fullname.startswith("gradientmail."):
            return None
        return ModuleSpec(fullname, self)

    def exec_module(self, module: ModuleType) -> None:
        """Put the current module into ``sys.modules``, so that ``import`` returns that one."""
        today = PATHS[module.__name__.removeprefix("gradientmail.")]
        sys.modules[module.__name__] = import_module(f"gradientmail.{today}")


def keep_earlier_paths() -> None:
    """Let ``import`` find the paths of earlier releases."""
    sys.meta_path.append(EarlierPaths())
