"""Counts, for each fragment, the local steps and samples that no commit has merged yet."""

import math
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(slots=True)
class FragmentCounts:
    """One fragment's counts of steps and samples, stored as offsets into the node's totals.

    A step therefore updates only the totals.
    """

    base_steps: int = 0
    """The node's total of steps, minus those that no commit of the fragment has merged."""
    base_tokens: int = 0
    overwritten_at: int = 0
    """The step at which a commit was last loaded into the fragment."""


class Counts:
    """A node's counts of steps and samples, and how many of them each fragment's commits hold."""

    def __init__(self, fragments: int) -> None:
        self.step = 0
        """The learner's steps, including those before a restart from a checkpoint."""
        self.tokens = 0
        """A running count of samples. Only differences between its values are meaningful."""
        self.fragments = [FragmentCounts() for _ in range(fragments)]
        self.resumed_at = 0
        """The step of the checkpoint that this process began from; 0 without one."""

    def unmerged(self, fragment: int) -> tuple[int, int]:
        """The steps and samples in the fragment's delta."""
        counters = self.fragments[fragment]
        return self.step - counters.base_steps, self.tokens - counters.base_tokens

    def mean_unmerged(self) -> tuple[int, int]:
        """The steps and samples that no commit holds, as a mean over the fragments. Any thread."""
        steps, tokens = zip(*map(self.unmerged, range(len(self.fragments))), strict=True)
        return math.ceil(sum(steps) / len(steps)), sum(tokens) // len(tokens)

    def is_behind(self, fragment: int) -> bool:
        """Whether the fragment has steps of this node that no commit has merged."""
        steps, _ = self.unmerged(fragment)
        return steps > 0

    def discard(self, fragments: Sequence[int]) -> None:
        """Forget the steps of fragments that were restored from their commits, after a NaN."""
        for fragment in fragments:
            self.restart(fragment)

    def deduct(self, fragment: int, steps: int, tokens: int) -> None:
        """Take steps out of the fragment's delta, since an unreadable commit has merged them."""
        counters = self.fragments[fragment]
        # one statement, so Ctrl-C cannot split it
        counters.base_steps, counters.base_tokens = (
            counters.base_steps + steps,
            counters.base_tokens + tokens,
        )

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
