"""The fields of the records that hold the nodes' metrics and the run's best model."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, override

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.fields import (
    annotated,
    any_text,
    integer,
    optional,
    or_default,
    pair,
    sequence,
    signed_number,
    text,
)
from gradientmail.core.exchange.records import LearnerId, Participant, RoundRecord, SnapshotRecord

type Metrics = tuple[tuple[str, float | None], ...]
"""The metrics that a user passes to ``step``, sorted by name; None for a non-finite value.

Metrics and wall-clock times are only for people. The protocol depends on neither.
"""
MOST_METRICS = 64
LONGEST_METRIC = 100


def is_metric(name: str) -> bool:
    """Whether ``name`` is a valid metric name: 1 to ``LONGEST_METRIC`` printable characters."""
    return 0 < len(name) <= LONGEST_METRIC and name.isprintable()


@dataclass(frozen=True)
class Best:
    """The lowest held-out loss so far, and the round whose global weights are kept for it."""

    round: Annotated[int, integer(-1, layout.MAX_ROUND)]
    """The last round of that state. It is ``merged``, once that exists, or the nearest one."""
    name: Annotated[str, text(is_metric, "the name of a metric")]
    value: Annotated[float, signed_number]
    measured: Annotated[int, integer(-1, layout.MAX_ROUND)]
    """The newest round that the measured model held."""
    learner: LearnerId
    model: Annotated[str, any_text] = ""
    """As in ``Evaluation``."""
    merged: Annotated[int | None, optional(integer(-1))] = None
    """The first round whose state contains all steps of the measured model, if that is known."""


_metric = pair(text(is_metric, "the name of a metric"), optional(signed_number))
_Metrics = Annotated[Metrics, or_default(sequence(_metric, MOST_METRICS), ())]
_Best = Annotated[Best | None, or_default(annotated(Best), None)]


@dataclass(frozen=True, kw_only=True)
class MetricsSnapshot(SnapshotRecord):
    """A snapshot's record with its node's metrics."""

    metrics: _Metrics = ()
    """Means over the steps since the node's last snapshot."""
    best: _Best = None
    """The node's best evaluation, while that beats the run's."""


@dataclass(frozen=True, kw_only=True)
class MetricsParticipant(Participant):
    """A contribution with the metrics of its snapshot."""

    metrics: _Metrics = ()


@dataclass(frozen=True, kw_only=True)
class BestRound(RoundRecord):
    """A round's record that names the run's best model."""

    best: _Best = None
    """The state that the run keeps as its best, from this round on."""

    @property
    @override
    def loss(self) -> float | None:
        return mean_loss([self], most=32)


LOSS = "loss"
EVERYONE = 2**31
"""As the argument ``most``, this counts all nodes of a record."""


def mean_loss(records: Sequence[RoundRecord], most: int = EVERYONE) -> float | None:
    """The sample-weighted mean loss, or None if no node reported a loss.

    Only the first ``most`` nodes of each record count, each as far as outlier clipping has let it.
    """
    known: list[tuple[float, float]] = []
    for record in records:
        for participant in record.participants[:most]:
            loss = dict(MetricsParticipant.of(participant).metrics).get(LOSS)
            if loss is not None:
                known.append((loss, participant.tokens * participant.merged_share))
    total = sum(tokens for _, tokens in known)
    return sum(loss * tokens for loss, tokens in known) / total if total else None
