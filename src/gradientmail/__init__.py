"""GradientMail: train one model on many independent machines that share a folder or a bucket.

Each machine trains alone. The machines exchange their parameter changes through a mailbox, one
fragment of the model at a time. With PyTorch, make a ``gradientmail.Session`` with your model and
optimizer, wrap your loader with ``session.shard``, and loop over ``session.epochs``. With other
frameworks, call ``session.step(samples=...)`` after every optimizer step.
"""

from gradientmail import events
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.merge_rules import Rda, Spectral, Sum, WeightedMean
from gradientmail.algorithm.partition import ByBytes, Strided
from gradientmail.backend.tree import Tree
from gradientmail.errors import (
    GradientMailError,
    LearnerReplaced,
    MailboxRefused,
    MailboxUnavailable,
    MissingExtra,
    PayloadCorrupt,
    ProtocolError,
    RunConfigMismatch,
    SchemaMismatch,
    SessionClosed,
)
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.cloud.store import CloudMailbox
from gradientmail.mailbox.filesystem.store import FilesystemMailbox
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.mailbox.urls import open_mailbox
from gradientmail.runtime.workers import spawn_context
from gradientmail.session.align import align
from gradientmail.session.session import Session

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
    "S3Mailbox",
    "SchemaMismatch",
    "Session",
    "SessionClosed",
    "Spectral",
    "Strided",
    "Sum",
    "Tree",
    "WeightedMean",
    "align",
    "events",
    "open_mailbox",
    "spawn_context",
]


def __getattr__(name: str) -> str:
    """Look up ``__version__`` on demand. It is ``0+unknown`` if the package is not installed."""
    if name == "__version__":
        from importlib.metadata import PackageNotFoundError, version

        try:
            return version("gradientmail")
        except PackageNotFoundError:
            return "0+unknown"
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
