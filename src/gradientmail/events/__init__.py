"""The events of a session, one frozen dataclass for each kind.

A callback gets every event in order, on the session's background thread. There are two exceptions.
The last events, such as ``GaveUp`` and ``Closed``, come on the thread that closes the session.
``ParametersNotFinite`` comes inside ``step``, so that a callback can reset the optimizer in time.

A callback should return soon. If it raises, the error is logged and the session goes on.
``str(event)`` is the sentence that ``log_events`` logs. Seconds are on this node's monotonic clock.
"""

from gradientmail.events.base import Callback, Event
from gradientmail.events.lifecycle import (
    Aligned,
    BuffersStayLocal,
    Closed,
    ClosingWaits,
    Contribution,
    GaveUp,
    Joined,
    LearnerAppeared,
    LearnerLeft,
    LearnerLost,
    LeaseLost,
    LeaseRenewed,
    LeasesLeftOver,
    NeverClosed,
    RoundClaimed,
    RoundCommitted,
    RoundSeen,
    RoundSuperseded,
    RunCreated,
    SnapshotPublished,
    SnapshotRejected,
    TookOver,
    TrainingProgress,
)
from gradientmail.events.metrics import to_json_lines, to_tensorboard, to_wandb
from gradientmail.events.problems import (
    AdaptersMerged,
    DeltasParallel,
    LearnerMissing,
    MailboxCaution,
    MomentumLost,
    NothingShared,
    ParametersNotFinite,
    ParametersOutOfRange,
    ParametersStandStill,
    ParametersStayLocal,
    RoundWaits,
    StateRestored,
    StoreUnavailable,
    TaskFailed,
    TrainsAlone,
    UntrainedPartsDiffer,
)
from gradientmail.events.reporting import log_events
from gradientmail.events.resources import Downloading, MemoryPlanned, MemoryShort, ScratchFailed

__all__ = [
    "AdaptersMerged",
    "Aligned",
    "BuffersStayLocal",
    "Callback",
    "Closed",
    "ClosingWaits",
    "Contribution",
    "DeltasParallel",
    "Downloading",
    "Event",
    "GaveUp",
    "Joined",
    "LearnerAppeared",
    "LearnerLeft",
    "LearnerLost",
    "LearnerMissing",
    "LeaseLost",
    "LeaseRenewed",
    "LeasesLeftOver",
    "MailboxCaution",
    "MemoryPlanned",
    "MemoryShort",
    "MomentumLost",
    "NeverClosed",
    "NothingShared",
    "ParametersNotFinite",
    "ParametersOutOfRange",
    "ParametersStandStill",
    "ParametersStayLocal",
    "RoundClaimed",
    "RoundCommitted",
    "RoundSeen",
    "RoundSuperseded",
    "RoundWaits",
    "RunCreated",
    "ScratchFailed",
    "SnapshotPublished",
    "SnapshotRejected",
    "StateRestored",
    "StoreUnavailable",
    "TaskFailed",
    "TookOver",
    "TrainingProgress",
    "TrainsAlone",
    "UntrainedPartsDiffer",
    "log_events",
    "to_json_lines",
    "to_tensorboard",
    "to_wandb",
]
