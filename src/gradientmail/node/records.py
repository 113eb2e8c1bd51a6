"""The records as this library writes them: the published ones, with the fields of every feature."""

from dataclasses import dataclass
from typing import Annotated, override

from gradientmail.algorithm.fields import FormatRound, ModelManifest
from gradientmail.core.exchange.exchange import RecordTypes
from gradientmail.core.exchange.fields import annotated, sequence
from gradientmail.features.clipping.fields import ClippedRound
from gradientmail.features.diagnostics.fields import TalliedRound, TalliedSnapshot
from gradientmail.features.history.fields import HistoryRound
from gradientmail.features.incremental.fields import ThinRound, ThinSnapshot
from gradientmail.features.job.fields import JobManifest, JobParticipant, JobRound, JobSnapshot
from gradientmail.features.job.seals import SealingExchange
from gradientmail.features.metrics.fields import BestRound, MetricsParticipant, MetricsSnapshot
from gradientmail.features.model_state.fields import StateManifest, StateRound, StateSnapshot
from gradientmail.features.recipes.fields import RecipeParticipant, RecipeRound, RecipeSnapshot
from gradientmail.features.timing.fields import TimedRound, TimedSnapshot


@dataclass(frozen=True)
class ExtendedManifest(StateManifest, JobManifest, ModelManifest):
    """The record that defines a run: its tensors, fragments, options and initial weights."""


@dataclass(frozen=True)
class ExtendedSnapshot(
    JobSnapshot,
    MetricsSnapshot,
    RecipeSnapshot,
    StateSnapshot,
    TalliedSnapshot,
    ThinSnapshot,
    TimedSnapshot,
):
    """The record of a node's snapshot for a round: its pseudo-gradient's payload and counts."""


@dataclass(frozen=True)
class ExtendedParticipant(JobParticipant, RecipeParticipant, MetricsParticipant):
    """One node's contribution to a commit, as the round's record lists it."""


@dataclass(frozen=True)
class ExtendedRound(
    BestRound,
    ClippedRound,
    FormatRound,
    HistoryRound,
    JobRound,
    RecipeRound,
    StateRound,
    TalliedRound,
    ThinRound,
    TimedRound,
):
    """The record that commits a round: it lists the merged snapshots and the resulting payloads."""

    participants: Annotated[
        tuple[ExtendedParticipant, ...], sequence(annotated(ExtendedParticipant))
    ]

    @override
    def part_of(self, learner: str) -> ExtendedParticipant | None:
        part = super().part_of(learner)
        return ExtendedParticipant.of_optional(part)


class ExtendedExchange(SealingExchange):
    """Reads and writes one run's JSON objects, with the fields of every feature."""

    types = RecordTypes(ExtendedManifest, ExtendedSnapshot, ExtendedParticipant, ExtendedRound)

    @override
    async def manifest(self) -> ExtendedManifest | None:
        manifest = await super().manifest()
        return ExtendedManifest.of_optional(manifest)

    @override
    async def round(self, number: int) -> ExtendedRound | None:
        record = await super().round(number)
        return ExtendedRound.of_optional(record)

    @override
    async def readable_round(self, number: int) -> ExtendedRound | None:
        record = await super().readable_round(number)
        return ExtendedRound.of_optional(record)
