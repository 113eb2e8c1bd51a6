"""Notices tensors that shrink while some learners hardly train them.

RDA gives every nonzero delta a full vote on a tensor's direction. So a delta of mere weight decay
can outvote the learners that train the tensor, and shrink it to zero.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import chain

from gradientmail.events import DeltasUnequal

SHORT, USUAL = 1 / 20, 1 / 3
"""As a share of a tensor's longest delta, a delta is short below one and usual above the other."""
IN_A_ROW, ONCE_TRAINED = 5, 15
"""A learner is reported after so many short deltas of a tensor in a row. The larger number applies
once it has trained the tensor: with one degree of freedom, about one delta in ten is short by
chance, so a long run has short streaks."""
SHRUNK = 0.9
"""A streak is reported only if the tensor's norm has fallen below this share of its peak during the
streak. Short deltas alone can be healthy: on a saturated router, an old Adam takes far smaller
steps than a new one."""
NAMED = 3
"""The report also names the streaks of this length, as those of other fragments lag behind."""
FORGOTTEN = 20
"""A learner is forgotten after this many periods without a contribution."""


@dataclass(slots=True)
class _History:
    """What one learner's deltas have been like."""

    last_round: int = 0
    usual_until: int = 0
    """The round one period after its last usual delta of any tensor. Without such a delta, it is
    just slow, or has a low learning rate."""
    streaks: dict[str, int] = field(default_factory=dict)
    """By tensor, the number of short deltas in a row."""
    trained: set[str] = field(default_factory=set)


class Imbalance:
    """Compares the norms of the deltas in the rounds that one node closes."""

    def __init__(self, fragments: int) -> None:
        """``fragments`` is the run's number of fragments."""
        self._fragments = fragments
        self._learners: dict[str, _History] = {}
        self._leaders: dict[str, str] = {}
        """By tensor, the learner that last had the longest delta."""
        self._peaks: dict[str, float] = {}
        """For each tensor with a streak, its largest norm since then."""
        self._is_reported = False

    @property
    def suspects(self) -> frozenset[str]:
        """The tensors whose committed norms ``observe`` needs. Usually there are none."""
        return frozenset(() if self._is_reported else self._peaks)

    def observe(
        self, number: int, norms: Mapping[str, Mapping[str, float]], sizes: Mapping[str, float]
    ) -> DeltasUnequal | None:
        """Take the norms of a round's deltas, by learner and tensor.

        ``sizes`` holds the committed norms of the round's ``suspects``. Returns at most one event
        in its life.
        """
        if self._is_reported or len(norms) < 2:
            return None
        since = number - FORGOTTEN * self._fragments
        self._learners = {who: one for who, one in self._learners.items() if one.last_round > since}
        longest = self._longest(norms)
        found = [self._neglected(number, who, own, longest) for who, own in norms.items()]
        if self._shrunk(sizes).isdisjoint(chain(*found)):
            return None
        self._is_reported = True
        named = [
            (who, name)
            for who, history in self._learners.items()
            for name, streak in history.streaks.items()
            if streak >= NAMED
        ]
        return DeltasUnequal(
            round=number,
            tensors=tuple(sorted({name for _, name in named})),
            learners=tuple(sorted({who for who, _ in named})),
        )

    def _longest(self, norms: Mapping[str, Mapping[str, float]]) -> dict[str, float]:
        """Each tensor's longest delta, unless the learner that trains it has missed the round."""
        absent = self._learners.keys() - norms.keys()
        longest: dict[str, float] = {}
        for name in next(iter(norms.values())):
            if self._leaders.get(name) not in absent:
                longest[name], self._leaders[name] = max((norms[who][name], who) for who in norms)
        return longest

    def _shrunk(self, sizes: Mapping[str, float]) -> set[str]:
        """Update the peaks; return the tensors that have fallen well below theirs."""
        names = {name for history in self._learners.values() for name in history.streaks}
        self._peaks = {name: max(self._peaks.get(name, 0), sizes.get(name, 0)) for name in names}
        return {name for name, size in sizes.items() if size < SHRUNK * self._peaks.get(name, 0)}

    def _neglected(
        self, number: int, who: str, own: Mapping[str, float], longest: Mapping[str, float]
    ) -> list[str]:
        """Update a learner's history; return the tensors whose streaks are long enough."""
        history = self._learners.setdefault(who, _History())
        history.last_round = number
        if any(own[name] > USUAL * most for name, most in longest.items()):
            history.usual_until = number + self._fragments
        found: list[str] = []
        for name, most in longest.items():
            streak = history.streaks.pop(name, 0) + 1
            if own[name] > SHORT * most:
                history.trained.add(name)
            # The gradient of a bias before a softmax or a normalization is rounding noise, whose
            # size depends on the machine.
            elif own[name] and number < history.usual_until and not name.endswith("bias"):
                history.streaks[name] = streak
                if streak >= (ONCE_TRAINED if name in history.trained else IN_A_ROW):
                    found.append(name)
        return found
