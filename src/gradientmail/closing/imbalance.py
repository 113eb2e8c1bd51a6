"""Notices tensors that some learners hardly train.

RDA gives every nonzero delta a full vote on a tensor's direction. So a delta of mere weight decay
can outvote the learners that train the tensor, and shrink it to zero.
"""

from collections.abc import Mapping

from gradientmail.events import DeltasUnequal

SHORT, USUAL = 1 / 20, 1 / 3
"""As a share of a tensor's longest delta, a delta is short below one and usual above the other."""
IN_A_ROW = 3
"""A tensor is reported when it has had a short delta in this many of its rounds in a row."""


class Imbalance:
    """Compares the norms of the deltas in the rounds that one node closes."""

    def __init__(self, fragments: int) -> None:
        """``fragments`` is the run's number of fragments."""
        self._fragments = fragments
        self._usual: dict[str, int] = {}
        """By learner, the last round with a usual delta, if that is at most a period ago. A learner
        whose deltas are all short is just slow, or has a low learning rate."""
        self._in_a_row: dict[str, int] = {}
        self._is_reported = False

    def observe(
        self, number: int, norms: Mapping[str, Mapping[str, float]]
    ) -> DeltasUnequal | None:
        """Take a round's norms, by learner and tensor. Returns at most one event in its life."""
        if self._is_reported or len(norms) < 2:
            return None
        names = next(iter(norms.values()))
        longest = {name: max(own[name] for own in norms.values()) for name in names}
        self._usual = {who: at for who, at in self._usual.items() if at > number - self._fragments}
        for who, own in norms.items():
            if any(own[name] > USUAL * most for name, most in longest.items()):
                self._usual[who] = number
        training = norms.keys() & self._usual
        found: dict[str, set[str]] = {}
        for name, most in longest.items():
            short = {who for who in training if 0 < norms[who][name] < SHORT * most}
            self._in_a_row[name] = self._in_a_row.get(name, 0) + 1 if short else 0
            # The gradient of a bias before a softmax or a normalization is rounding noise, whose
            # size depends on the machine.
            if self._in_a_row[name] >= IN_A_ROW and not name.endswith("bias"):
                found[name] = short
        if not found:
            return None
        self._is_reported = True
        learners = tuple(sorted({who for short in found.values() for who in short}))
        return DeltasUnequal(round=number, tensors=tuple(found), learners=learners)
