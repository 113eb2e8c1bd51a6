# The public names. `__init__.py` imports each on first use.

from .base import Callback as Callback, Event as Event
from .cautions import (
    CheckpointCaution as CheckpointCaution,
    FeatureOff as FeatureOff,
    JobCaution as JobCaution,
    LoopCaution as LoopCaution,
    RankCaution as RankCaution,
)
from .lifecycle import (
    Aligned as Aligned,
    BestMetricChosen as BestMetricChosen,
    Closed as Closed,
    Closing as Closing,
    ClosingWaits as ClosingWaits,
    Contribution as Contribution,
    GaveUp as GaveUp,
    HandedOver as HandedOver,
    JobClassified as JobClassified,
    Joined as Joined,
    LearnerAppeared as LearnerAppeared,
    LearnerLeft as LearnerLeft,
    LearnerLost as LearnerLost,
    LeaseLost as LeaseLost,
    LeaseRenewed as LeaseRenewed,
    LeasesLeftOver as LeasesLeftOver,
    MomentumReset as MomentumReset,
    MomentumShortened as MomentumShortened,
    NeverClosed as NeverClosed,
    RateScaled as RateScaled,
    RoundClaimed as RoundClaimed,
    RoundCommitted as RoundCommitted,
    RoundSeen as RoundSeen,
    RoundSuperseded as RoundSuperseded,
    RunCreated as RunCreated,
    SnapshotPublished as SnapshotPublished,
    SnapshotRejected as SnapshotRejected,
    StopRequested as StopRequested,
    TookOver as TookOver,
    TrainingProgress as TrainingProgress,
    WaitingForCreator as WaitingForCreator,
)
from .loops import (
    AverageNotUpdated as AverageNotUpdated,
    NodeStoppedEarly as NodeStoppedEarly,
    StoppedEarly as StoppedEarly,
    StepsSlowed as StepsSlowed,
    WaitingForOtherData as WaitingForOtherData,
)
from .metrics import (
    to_json_lines as to_json_lines,
    to_tensorboard as to_tensorboard,
    to_wandb as to_wandb,
)
from .nodes import (
    HungUp as HungUp,
    LearnerFailed as LearnerFailed,
)
from .outages import Outage as Outage, OutageEnded as OutageEnded, WeightsRescued as WeightsRescued
from .problems import (
    BuffersQuantized as BuffersQuantized,
    CheckpointOutdated as CheckpointOutdated,
    DeltaTooLong as DeltaTooLong,
    LearnerMissing as LearnerMissing,
    MailboxCaution as MailboxCaution,
    MomentumLost as MomentumLost,
    NothingShared as NothingShared,
    ParametersNotFinite as ParametersNotFinite,
    ParametersOutOfRange as ParametersOutOfRange,
    ParametersStandStill as ParametersStandStill,
    RoundWaits as RoundWaits,
    StateRestored as StateRestored,
    StepsDropped as StepsDropped,
    StoreAvailable as StoreAvailable,
    StoreOverdue as StoreOverdue,
    StoreUnavailable as StoreUnavailable,
    TaskFailed as TaskFailed,
    TrainsAlone as TrainsAlone,
    TrainsWithout as TrainsWithout,
)
from .recipes import OuterMomentumOff as OuterMomentumOff, RecipeOff as RecipeOff
from .reporting import log_events as log_events
from .resources import (
    Downloading as Downloading,
    MemoryPlanned as MemoryPlanned,
    MemoryShort as MemoryShort,
    QuotaFound as QuotaFound,
    ScratchFailed as ScratchFailed,
    StoreThrottled as StoreThrottled,
    Uploading as Uploading,
)
from .restarts import (
    CursorDamaged as CursorDamaged,
    EndNotStored as EndNotStored,
    RunResumed as RunResumed,
    RunUnfinished as RunUnfinished,
    SameBatches as SameBatches,
    StopIgnored as StopIgnored,
    TakenOut as TakenOut,
)
