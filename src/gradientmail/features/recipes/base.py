"""The interface of a recipe, and the facts that it decides by.

A recipe is a set of pure functions. The aggregator calls ``choose`` before a round's merge and
``measure`` after it, and writes both results into the round's record. Everything else follows from
that record, so a node, the aggregator and ``verify`` all get the same answers.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.merging.rate_factor import effective_nodes, rounded_nodes
from gradientmail.algorithm.merging.summing import DeltaCounts
from gradientmail.core.algorithm.merge_rules import MergeRule
from gradientmail.core.algorithm.options import OUTER_LR

FEWEST_MEASURED = 8
"""The fewest elements of a fragment that ``measure`` is called for, but for the largest.

The cosines of a smaller one, such as a head's bias, are often near 1 or -1 by chance.
"""


class Choice(NamedTuple):
    """What the run's history decides about one outer step. ``RoundRecord`` explains the fields."""

    mean: bool = False
    alone: bool = False
    gain: float = 1.0
    damping: float = 0.0


class Measured(NamedTuple):
    """What a fragment's last round has measured. ``RoundRecord`` explains the fields."""

    next_gain: float = 1.0
    turning: float = 0.0


class RecentRounds(NamedTuple):
    """What the aggregator knows of the run before it merges a round."""

    is_alone: bool
    """Whether this round has one contribution, and no earlier one was recorded as having more."""
    is_ending: bool
    """Whether several nodes contribute, and too little training follows for a long step."""
    own: Measured
    """The last measurement of this round's fragment."""
    fragments: Sequence[Measured]
    """The last measurement of each fragment."""


@dataclass(frozen=True, slots=True)
class Round:
    """The facts of one round that its record holds."""

    commits: int
    """The number of earlier commits of its fragment."""
    merged: Sequence[DeltaCounts]
    """The pseudo-gradients (deltas) that outlier clipping has not left out."""
    choice: Choice

    @property
    def samples(self) -> list[int]:
        """The samples in each merged delta."""
        return [part.tokens for part in self.merged]

    @property
    def nodes(self) -> float:
        """The number of equal nodes that the merged deltas are worth."""
        return effective_nodes(self.samples)


class Norms(NamedTuple):
    """The norm of a fragment's outer momentum before a round, and the mean norm of its deltas."""

    momentum: float
    deltas: float


class Cosines(NamedTuple):
    """What a merge of several deltas has shown. ``gain.py`` explains the two cosines."""

    agreement: float
    cosine: float
    momentum: float
    """The β of the round's outer step."""
    repeats: bool
    """Whether a node has reported that the job repeats its data."""


class LateSteps(NamedTuple):
    """The steps that a node has made between its snapshot and the arrival of the commit."""

    share: float
    """Their share of the node's steps on the fragment."""
    learners: int
    """The number of the round's contributions."""
    is_short: bool
    """Whether the round belongs to the warmup of the sync interval."""


@dataclass(frozen=True)
class Recipe(ABC):
    """Everything that shapes the updates of a run with these ``options``."""

    options: DiLoCo

    @property
    def chooses_lr(self) -> bool:
        """Whether η is left to the run. A plain ``DiLoCo`` leaves it at the published default."""
        automatic = self.options.automatic
        return self.options.outer_lr == OUTER_LR if automatic is None else "outer_lr" in automatic

    # On each node

    @abstractmethod
    def rate_factor(self, nodes: float, gains: Sequence[float]) -> float:
        """The multiplier for a node's learning rate, given the next gain of each fragment."""

    def momentum_power(self, nodes: float) -> float:
        """The power of a node's momentum, with which it spans as many samples as on one machine."""
        return 1.0 if self.options.rate_factor is None else rounded_nodes(nodes)

    @abstractmethod
    def carry(self, round_: Round, late: LateSteps) -> float:
        """The share of its late steps that a node keeps, unless it was given a ``carry``."""

    @property
    def reads_factors(self) -> bool:
        """Whether snapshots report the factor that their node has applied."""
        return True

    @property
    def ramps_factor(self) -> bool:
        """Whether a node's factor changes gradually. Otherwise it jumps between a few values."""
        return False

    def is_repeated(self, passes: float) -> bool:  # noqa: ARG002
        """Whether a node reports that the job repeats its data, after this many passes over it."""
        return False

    # On the aggregator, and in ``verify``

    @abstractmethod
    def choose(self, history: RecentRounds, merged: Sequence[DeltaCounts]) -> Choice:
        """Choose the kind of a round's outer step."""

    @abstractmethod
    def merge(self, round_: Round) -> MergeRule:
        """The rule that combines the round's deltas."""

    @abstractmethod
    def outer_lr(self, round_: Round) -> float:
        """The outer learning rate η."""

    @abstractmethod
    def momentum(self, round_: Round, norms: Callable[[], Norms]) -> float | None:
        """The outer momentum β; None if the options alone decide it. ``norms`` reads tensors."""

    @abstractmethod
    def measure(self, round_: Round, before: Measured, signal: Cosines) -> Measured:
        """Update a fragment's measurement after a round with several deltas."""

    @property
    def measures(self) -> bool:
        """Whether ``measure`` is called. Its signal takes two more passes over the momentum."""
        return True

    @abstractmethod
    def allows(self, round_: Round) -> bool:
        """Whether ``choose`` can have made the choice in this round's record."""
