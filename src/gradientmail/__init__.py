"""GradientMail: train one model on many independent machines that share a folder or a bucket.

Each machine trains alone. The machines exchange their parameter changes through a mailbox, one
fragment of the model at a time. With PyTorch, make a ``gradientmail.Session`` with your model and
optimizer, wrap your loader with ``session.shard``, and loop over ``session.epochs``. With other
frameworks, call ``session.step(samples=...)`` after every optimizer step.
"""

from typing import TYPE_CHECKING, Any

from gradientmail.errors import (
    GradientMailError,
    LearnerReplaced,
    MailboxRefused,
    MailboxUnavailable,
    MissingExtra,
    PayloadCorrupt,
    ProtocolError,
    RunConfigMismatch,
    RunLost,
    SchemaMismatch,
    SessionClosed,
    TrainingIncomplete,
)
from gradientmail.utils.lazy_names import import_name

if TYPE_CHECKING:
    from gradientmail import events
    from gradientmail.algorithm.diloco import DiLoCo
    from gradientmail.algorithm.merge_rules import Rda, Spectral, Sum, WeightedMean
    from gradientmail.algorithm.partition import ByBytes, Strided
    from gradientmail.backend.tree import Tree
    from gradientmail.mailbox.base import Mailbox
    from gradientmail.mailbox.cloud.store import CloudMailbox
    from gradientmail.mailbox.filesystem.store import FilesystemMailbox
    from gradientmail.mailbox.memory import MemoryMailbox
    from gradientmail.mailbox.s3.store import S3Mailbox
    from gradientmail.mailbox.urls import open_mailbox
    from gradientmail.session.align import align
    from gradientmail.session.session import Session
    from gradientmail.utils.child_processes import spawn_context

__all__ = [
    "ByBytes",
    "CloudMailbox",
    "DiLoCo",
    "FilesystemMailbox",
    "GradientMailError",
    "LearnerReplaced",
    "Mailbox",
    "MailboxRefused",
    "MailboxUnavailable",
    "MemoryMailbox",
    "MissingExtra",
    "PayloadCorrupt",
    "ProtocolError",
    "Rda",
    "RunConfigMismatch",
    "RunLost",
    "S3Mailbox",
    "SchemaMismatch",
    "Session",
    "SessionClosed",
    "Spectral",
    "Strided",
    "Sum",
    "TrainingIncomplete",
    "Tree",
    "WeightedMean",
    "align",
    "events",
    "open_mailbox",
    "spawn_context",
]

_MODULES = {
    "ByBytes": "gradientmail.algorithm.partition",
    "CloudMailbox": "gradientmail.mailbox.cloud.store",
    "DiLoCo": "gradientmail.algorithm.diloco",
    "FilesystemMailbox": "gradientmail.mailbox.filesystem.store",
    "Mailbox": "gradientmail.mailbox.base",
    "MemoryMailbox": "gradientmail.mailbox.memory",
    "Rda": "gradientmail.algorithm.merge_rules",
    "S3Mailbox": "gradientmail.mailbox.s3.store",
    "Session": "gradientmail.session.session",
    "Spectral": "gradientmail.algorithm.merge_rules",
    "Strided": "gradientmail.algorithm.partition",
    "Sum": "gradientmail.algorithm.merge_rules",
    "Tree": "gradientmail.backend.tree",
    "WeightedMean": "gradientmail.algorithm.merge_rules",
    "align": "gradientmail.session.align",
    "open_mailbox": "gradientmail.mailbox.urls",
    "spawn_context": "gradientmail.utils.child_processes",
}
"""The module of each name that is imported on first use."""


def __getattr__(name: str) -> Any:
    """Import a name on first use. ``__version__`` is ``0+unknown`` if it is not installed."""
    if name != "__version__":
        return import_name(__name__, name, _MODULES)
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version("gradientmail")
    except PackageNotFoundError:
        return "0+unknown"


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
