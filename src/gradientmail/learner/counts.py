"""How many steps and samples each fragment holds that no commit has merged yet."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

LEAST_HELD = 1 / 3
"""If rounds close without a learner, ``carry`` keeps a part of its steps for a later one. Once a
fragment holds less than this share of them, the older ones count as dropped."""
MOST_DROPPED = 256
USUAL_DELAY = 2
"""Even on the best link a commit comes up to so many steps after its snapshot, since the learners'
steps end at different moments."""


@dataclass(slots=True)
class FragmentCounts:
    """One fragment's counters, as readings of the learner's totals. So a step changes none."""

    base_steps: int = 0
    base_tokens: int = 0
    overwritten_at: int = 0
    """The step at which a commit was last written. Kept steps make ``base_steps`` lower."""
    merged: int = 0
    """The steps that commits have merged in this session."""
    committed: int = 0
    """The step up to which commits hold this fragment's training."""


class Counts:
    """A learner's totals, and each fragment's share of them."""

    def __init__(self, fragments: int) -> None:
        self.step = self.tokens = 0
        """The learner's totals. ``step`` goes on after a restart; ``tokens`` only counts up."""
        self.fragments = [FragmentCounts() for _ in range(fragments)]
        self.resumed_at = 0
        self.in_transit = 0
        """The unmerged steps that fell into the ``USUAL_DELAY``, summed over the fragments."""
        self.restored = (0,) * fragments
        """By fragment, the unmerged steps that a checkpoint brought into this session."""
        self._dropped: tuple[tuple[int, int], ...] = ()
        """Sorted and apart: the steps after the first number, up to the second."""

    def unmerged(self, fragment: int) -> tuple[int, int]:
        """The steps and samples in the fragment's delta."""
        own = self.fragments[fragment]
        return self.step - own.base_steps, self.tokens - own.base_tokens

    def restart(self, fragment: int, *, taken: tuple[int, int] = (0, 0), kept: float = 0.0) -> int:
        """Count a write of a commit that has merged ``taken`` steps and samples.

        The fragment keeps the share ``kept`` of the other steps, at the same samples per step.
        Returns the number of those other steps.
        """
        own, (steps, tokens) = self.fragments[fragment], self.unmerged(fragment)
        steps, tokens = max(steps - taken[0], 0), max(tokens - taken[1], 0)
        kept_steps = math.floor(kept * steps)
        own.base_steps = self.step - kept_steps
        own.base_tokens = self.tokens - tokens * kept_steps // max(steps, 1)
        own.overwritten_at = self.step
        return steps

    def commit(self, fragment: int, merged: int, later: int) -> None:
        """After ``restart``, count the ``merged`` steps, which ``later`` ones have followed."""
        own = self.fragments[fragment]
        own.merged += merged
        if merged:  # later steps that the fragment has not kept are not worth waiting for
            self.in_transit += min(later - self.unmerged(fragment)[0], USUAL_DELAY)
            own.committed = self.step - later if self.unmerged(fragment)[0] else self.step
        elif self.unmerged(fragment)[0] < LEAST_HELD * (self.step - own.committed):
            self._drop(own.committed, own.base_steps)

    def _drop(self, after: int, last: int) -> None:
        apart = list[tuple[int, int]]()
        for other in self._dropped:
            if other[1] < after or last < other[0]:
                apart.append(other)
            else:
                after, last = min(after, other[0]), max(last, other[1])
        self._dropped = tuple(sorted([*apart, (after, last)])[-MOST_DROPPED:])

    def dropped_among(self, after: int, last: int) -> int:
        """How many steps from ``after`` + 1 to ``last`` some fragment has dropped. Any thread."""
        return sum(max(min(last, end) - max(after, start), 0) for start, end in self._dropped)

    def committed(self) -> int:
        """The step up to which commits hold the training of all fragments, unless dropped."""
        return min(one.committed for one in self.fragments)

    def resume(self, step: int, rows: Sequence[tuple[int, int, int]]) -> None:
        """Go on from a checkpoint: each fragment's steps, samples, and steps since its commit."""
        self.tokens = max(tokens for _, tokens, _ in rows)
        self.fragments = [
            FragmentCounts(
                step - steps, self.tokens - tokens, step - trained, committed=step - steps
            )
            for steps, tokens, trained in rows
        ]
        self.restored = tuple(steps for steps, _, _ in rows)
        self.step = self.resumed_at = step

    def merged_share(self) -> float | None:
        """The share of this session's steps that have reached a commit; None without steps."""
        made = sum(self.made())
        return min(sum(one.merged for one in self.fragments) / made, 1.0) if made else None

    def made(self) -> list[int]:
        """By fragment, the steps that this session could have got merged."""
        return [self.step - self.resumed_at + restored for restored in self.restored]
