"""Counts, for each fragment, the local steps and samples that no commit has merged yet."""

import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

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
class FragmentCounts:
    """One fragment's counts of steps and samples, stored as offsets into the node's totals.

    A step therefore updates only the totals.
    """

    base_steps: int = 0
    base_tokens: int = 0
    overwritten_at: int = 0
    """The step at which a commit was last written. Kept steps make ``base_steps`` lower."""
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


class Counts:
    """A node's counts of steps and samples, and how many of them each fragment's commits hold."""

    def __init__(self, fragments: int) -> None:
        self.step = 0
        """The learner's steps, including those before a restart from a checkpoint."""
        self.tokens = 0
        """A running count of samples. Only differences between its values are meaningful."""
        self.fragments = [FragmentCounts() for _ in range(fragments)]
        self.resumed_at = 0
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

    def unmerged(self, fragment: int) -> tuple[int, int]:
        """The steps and samples in the fragment's delta."""
        counters = self.fragments[fragment]
        return self.step - counters.base_steps, self.tokens - counters.base_tokens

    def mean_unmerged(self) -> tuple[int, int]:
        """The steps and samples that no commit holds, as a mean over the fragments. Any thread."""
        steps, tokens = zip(*map(self.unmerged, range(len(self.fragments))), strict=True)
        return math.ceil(sum(steps) / len(steps)), sum(tokens) // len(tokens)

    def uncounted(self, fragment: int) -> int:
        """The samples that the fragment's next snapshot adds to the ledger."""
        return self.tokens - self.fragments[fragment].committed_tokens

    def discard(self, fragments: Sequence[int], total: int | None) -> None:
        """Forget the steps of fragments that were restored from their commits, after a NaN.

        Up to ``FORGIVEN`` of a job of ``total`` samples, they stay in the ledger's count, like the
        steps that a ``GradScaler`` skips: their examples may have caused the NaN.
        """
        before = self.mean_unmerged()
        for fragment in fragments:
            self.restart(fragment)
        steps, tokens = map(operator.sub, before, self.mean_unmerged())
        self.discarded += steps
        self.futile_discards += 1
        self.discarded_tokens += tokens
        for counters in (self.fragments[fragment] for fragment in fragments):
            if total is None:
                counters.committed_tokens = self.tokens
            elif self.discarded_tokens > FORGIVEN * total:
                counters.committed = self.step
                counters.committed_tokens = self.tokens
        self.trail.forget(self.committed())  # or the node would wait for them at the job's end

    def merged(self) -> int:
        """The steps that commits have merged in this session, summed over the fragments."""
        return sum(counters.merged for counters in self.fragments)

    def deduct(self, fragment: int, steps: int, tokens: int) -> None:
        """Take steps out of the fragment's delta, since an unreadable commit has merged them."""
        counters = self.fragments[fragment]
        bases = counters.base_steps + steps, counters.base_tokens + tokens
        # one statement, so Ctrl-C cannot split it
        counters.base_steps, counters.base_tokens = bases
        if steps:
            counters.committed, counters.committed_tokens = bases

    def restart(
        self, fragment: int, *, taken: tuple[int, int] = (0, 0), kept: float = 0.0
    ) -> tuple[int, int]:
        """Reset the counters for a loaded commit, which merged ``taken`` steps and samples.

        The fragment keeps the fraction ``kept`` of the remaining steps, at the same samples per
        step. Returns those remaining steps, and their samples.
        """
        counters = self.fragments[fragment]
        steps, tokens = self.unmerged(fragment)
        taken_steps, taken_tokens = taken
        steps = max(steps - taken_steps, 0)
        tokens = max(tokens - taken_tokens, 0)
        kept_steps = math.floor(kept * steps)
        counters.base_steps = self.step - kept_steps
        counters.base_tokens = self.tokens - tokens * kept_steps // max(steps, 1)
        counters.overwritten_at = self.step
        return steps, tokens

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
            FragmentCounts(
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
