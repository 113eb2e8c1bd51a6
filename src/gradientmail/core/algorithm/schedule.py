"""Computes the step at which each round is due, in integer arithmetic.

Rounds are numbered from 0, and synchronize the fragments in turn. The sync interval is the
``sync_every`` steps in which every fragment is synchronized once. Its rounds are evenly spaced, as
in streaming DiLoCo (arXiv 2501.18512). A fragment's *version* is the number of its commits.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Schedule:
    """Says which fragment each round synchronizes, and after how many steps the round is due.

    ``sync_every`` is the sync interval in steps. ``fragments`` is the run's number of fragments,
    which may be lower than the option of that name.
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
        """Return the index of the fragment that the round synchronizes."""
        return round_number % self.fragments

    def version(self, round_number: int) -> int:
        """Return how many commits the round's fragment has had once the round is committed."""
        return round_number // self.fragments + 1

    def version_after(self, fragment: int, last: int) -> int:
        """Return how many commits ``fragment`` has had in the rounds from 0 to ``last``."""
        return (last - fragment) // self.fragments + 1

    def round_of(self, fragment: int, version: int) -> int:
        """Return the number of the round that makes the ``version``-th commit of ``fragment``."""
        return (version - 1) * self.fragments + fragment

    def due_step(self, round_number: int) -> int:
        """Return after how many steps of a node, counted from the run's start, the round is due."""
        return (round_number + 1) * self.sync_every // self.fragments

    def gap(self, round_number: int) -> int:
        """Return a node's number of steps between the previous round and this one, at least 1."""
        return self.due_step(round_number) - (
            self.due_step(round_number - 1) if round_number else 0
        )
