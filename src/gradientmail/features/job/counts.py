"""Counts, for each fragment, the local steps and samples that its ledger lacks."""

import operator
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, override

from gradientmail.core.learner.counts import Counts, FragmentCounts
from gradientmail.features.job.trail import Trail

LEAST_HELD = 1 / 3
"""Steps count as dropped once a fragment retains less than this fraction of them.

If rounds close without a learner, ``carry`` keeps only part of its steps for a later round. Below
this fraction, the older steps are given up.
"""
FORGIVEN = 0.05
"""A job counts as whole although this fraction of its steps was lost to a NaN."""
MOST_DROPPED = 256
USUAL_DELAY = 2
"""Even on the fastest link, a commit arrives up to this many steps after its snapshot.

The reason is that the learners' steps end at different moments.
"""


@dataclass(slots=True)
class LedgerCounts(FragmentCounts):
    """One fragment's counts, with how far its ledger has this node's steps."""

    merged: int = 0
    """The steps that commits have merged in this session."""
    committed: int = 0
    """The steps up to this one are in the fragment's ledger, or lost. Its next snapshot adds the
    later ones, even if ``carry`` has kept only a part of them."""
    committed_tokens: int = 0
    """The running count of samples at that step."""


class SavedCounts(NamedTuple):
    """One fragment's counts in a checkpoint."""

    steps: int
    """The steps in its pseudo-gradient."""
    tokens: int
    trained: int = 0
    """The steps since its last commit was written."""
    uncounted_steps: int = 0
    """The steps that its ledger lacks."""
    uncounted_tokens: int = 0


class JobCounts(Counts):
    """A node's ``Counts``, with the steps that the run's ledger holds, and those that are lost."""

    def __init__(self, fragments: int, total: int | None = None) -> None:
        """``total`` is the job's length in samples."""
        super().__init__(fragments)
        self.fragments: list[LedgerCounts] = [LedgerCounts() for _ in range(fragments)]
        self._total = total
        self.trail = Trail()
        """The data positions of the steps that some fragment's ledger lacks."""
        self.in_transit = 0
        """The unmerged steps that fell into the ``USUAL_DELAY``, summed over the fragments."""
        self.discarded = 0
        """The steps that were lost because the parameters were not finite, as a mean."""
        self.discarded_tokens = 0
        self.futile_discards = 0
        """How often that has happened since a commit last merged steps of this node."""
        self.restored = (0,) * fragments
        """By fragment, the unmerged steps that a checkpoint brought into this session."""
        self._dropped: tuple[tuple[int, int], ...] = ()
        """Sorted, disjoint ranges of dropped steps: start exclusive, end inclusive."""

    @override
    def is_behind(self, fragment: int) -> bool:
        return self.fragments[fragment].committed < self.step

    @override
    def deduct(self, fragment: int, steps: int, tokens: int) -> None:
        super().deduct(fragment, steps, tokens)
        counters = self.fragments[fragment]
        if steps:
            counters.committed, counters.committed_tokens = (
                counters.base_steps,
                counters.base_tokens,
            )

    @override
    def discard(self, fragments: Sequence[int]) -> None:
        """Forget the steps of fragments that were restored from their commits, after a NaN.

        Up to ``FORGIVEN`` of the job, they stay in the ledger's count, like the
        steps that a ``GradScaler`` skips: their examples may have caused the NaN.
        """
        before = self.mean_unmerged()
        super().discard(fragments)
        steps, tokens = map(operator.sub, before, self.mean_unmerged())
        self.discarded += steps
        self.futile_discards += 1
        self.discarded_tokens += tokens
        for counters in (self.fragments[fragment] for fragment in fragments):
            if self._total is None:
                counters.committed_tokens = self.tokens
            elif self.discarded_tokens > FORGIVEN * self._total:
                counters.committed = self.step
                counters.committed_tokens = self.tokens
        self.trail.forget(self.committed())  # or the node would wait for them at the job's end

    def uncounted(self, fragment: int) -> int:
        """The samples that the fragment's next snapshot adds to the ledger."""
        return self.tokens - self.fragments[fragment].committed_tokens

    def merged(self) -> int:
        """The steps that commits have merged in this session, summed over the fragments."""
        return sum(counters.merged for counters in self.fragments)

    def commit(self, fragment: int, merged: int, later: tuple[int, int], *, is_lost: bool) -> None:
        """After ``restart``, count the ``merged`` steps. The ``later`` steps and samples followed.

        With ``is_lost``, the commit has replaced steps that it neither holds nor was meant to drop.
        """
        counters = self.fragments[fragment]
        held, _ = self.unmerged(fragment)
        later_steps, later_tokens = later
        counters.merged += merged
        if merged:  # later steps that the fragment has not kept are not worth waiting for
            self.futile_discards = 0
            self.in_transit += min(later_steps - held, USUAL_DELAY)
            counters.committed = max(counters.committed, self.step - later_steps)
            counters.committed_tokens = max(counters.committed_tokens, self.tokens - later_tokens)
        is_faded = not merged and held < LEAST_HELD * (self.step - counters.committed)
        if (is_lost or is_faded) and counters.committed < counters.base_steps:
            self._drop(counters.committed, counters.base_steps)
            counters.committed, counters.committed_tokens = (
                counters.base_steps,
                counters.base_tokens,
            )
        self.trail.forget(self.committed())

    def _drop(self, after: int, last: int) -> None:
        apart = list[tuple[int, int]]()
        for start, end in self._dropped:
            if end < after or last < start:
                apart.append((start, end))
            else:
                after = min(after, start)
                last = max(last, end)
        self._dropped = tuple(sorted([*apart, (after, last)])[-MOST_DROPPED:])

    def dropped_among(self, after: int, last: int) -> int:
        """How many steps from ``after`` + 1 to ``last`` some fragment has dropped. Any thread."""
        return sum(max(min(last, end) - max(after, start), 0) for start, end in self._dropped)

    def committed(self) -> int:
        """The step up to which commits hold the training of all fragments, unless dropped."""
        return min(counters.committed for counters in self.fragments)

    def resume(self, step: int, rows: Sequence[SavedCounts]) -> None:
        """Resume from a checkpoint's counts of each fragment."""
        self.tokens = max(max(row.tokens, row.uncounted_tokens) for row in rows)
        self.fragments = [
            LedgerCounts(
                base_steps=step - row.steps,
                base_tokens=self.tokens - row.tokens,
                overwritten_at=step - row.trained,
                committed=step - row.uncounted_steps,
                committed_tokens=self.tokens - row.uncounted_tokens,
            )
            for row in rows
        ]
        self.restored = tuple(row.steps for row in rows)
        self.resumed_at = step
        self.step = step

    def merged_share(self) -> float | None:
        """The share of this session's steps that have reached a commit; None without steps."""
        made = sum(self.made())
        return min(self.merged() / made, 1.0) if made else None

    def made(self) -> list[int]:
        """Return, by fragment, the steps of this session that commits could have merged."""
        return [self.step - self.resumed_at + restored for restored in self.restored]
