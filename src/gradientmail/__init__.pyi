# The public names. `__init__.py` imports each on first use.

from . import (
    backend as backend,
    errors as errors,
    events as events,
    mailbox as mailbox,
    patterns as patterns,
    training_files as training_files,
    verification as verification,
)
from .algorithm.diloco import (
    ByBytes as ByBytes,
    DiLoCo as DiLoCo,
    Rda as Rda,
    Spectral as Spectral,
    Strided as Strided,
    Sum as Sum,
    WeightedMean as WeightedMean,
)
from .backend.tree import Tree as Tree
from .commands.functions import (
    delete as delete,
    export as export,
    fork as fork,
    list as list,
    report as report,
    status as status,
    stop as stop,
)
from .errors import (
    GradientMailError as GradientMailError,
    LearnerReplaced as LearnerReplaced,
    MailboxRefused as MailboxRefused,
    MailboxUnavailable as MailboxUnavailable,
    MissingExtra as MissingExtra,
    MissingFolder as MissingFolder,
    PayloadCorrupt as PayloadCorrupt,
    ProtocolError as ProtocolError,
    RunConfigMismatch as RunConfigMismatch,
    RunLost as RunLost,
    SchemaMismatch as SchemaMismatch,
    SessionClosed as SessionClosed,
    TrainingIncomplete as TrainingIncomplete,
)
from .mailbox.base import Mailbox as Mailbox
from .mailbox.cloud.store import CloudMailbox as CloudMailbox
from .mailbox.filesystem.store import FilesystemMailbox as FilesystemMailbox
from .mailbox.memory import MemoryMailbox as MemoryMailbox
from .mailbox.s3.store import S3Mailbox as S3Mailbox
from .mailbox.urls import open_mailbox as open_mailbox
from .session.align import align as align
from .session.session import Session as Session
from .utils.child_processes import spawn_context as spawn_context

__version__: str

_IMPORTED_AT: float
