"""Computes the step at which each round is due, in integer arithmetic.

Round ``r`` exchanges fragment ``r mod P``. The sync interval (period) is the ``H = sync_every``
steps in which every fragment is exchanged once. Its rounds are evenly spaced, as in streaming
DiLoCo (arXiv 2501.18512).
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Schedule:
    """Maps rounds to fragments, versions and due steps, for the sync interval ``sync_every`` (H).

    ``fragments`` (P) is the number of fragments that the partition produced, at most H.
    """

    sync_every: int
    fragments: int

    def __post_init__(self) -> None:
        """Raise ``ValueError`` unless ``1 <= fragments <= sync_every``."""
        if not 1 <= self.fragments <= self.sync_every:
            raise ValueError(
                f"fragments={self.fragments} is not between 1 and sync_every={self.sync_every}"
            )

    def fragment(self, round_number: int) -> int:
        """The fragment that this round exchanges."""
        return round_number % self.fragments

    def version(self, round_number: int) -> int:
        """The fragment's version once this round is committed. Its initial version is 0."""
        return round_number // self.fragments + 1

    def commits(self, fragment: int, last: int) -> int:
        """The fragment's version once round ``last`` is committed."""
        return (last - fragment) // self.fragments + 1

    def round_of(self, fragment: int, version: int) -> int:
        """The round that makes this version of the fragment."""
        return (version - 1) * self.fragments + fragment

    def due_step(self, round_number: int) -> int:
        """Steps from the start of the run to the moment this round is due."""
        return (round_number + 1) * self.sync_every // self.fragments

    def gap(self, round_number: int) -> int:
        """The number of steps between the previous round and this one, at least 1."""
        return self.due_step(round_number) - (
            self.due_step(round_number - 1) if round_number else 0
        )
