"""``JobPlan``: how long a script or a trainer plans to train, and how it counts its samples."""

import math
from dataclasses import dataclass

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.features.job.fields import Unit
from gradientmail.node.counting import Counting

UNITS = {
    "trainer": "the examples in a trainer's batch size",
    "samples": "samples",
    "auto": "labelled tokens if the batches have them, else samples",
}
"""How a callback may count. A run stores its creator's unit, and later callbacks adopt it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobPlan:
    """The number and size of the steps that a script or a trainer would make on one machine.

    It can set the length of a new run, and is compared with the length of an existing one.
    """

    count: str
    """How the node counts its samples: a key of ``UNITS``, empty for a function of the user's, or
    ``loop``. With ``trainer`` and ``loop``, a step counts as ``step_samples``, whatever its batches
    hold, and the plan sets the length of a new run."""
    steps: float
    """−1 or infinity if they are unknown. In a loop, each iteration counts as a step."""
    step_samples: int
    """The examples in one step, summed over all ranks, according to the batch size."""
    done: int = 0
    """The steps in the checkpoint that the node resumes from."""
    epochs: int = 1
    """The passes over the data. Rounding to whole steps changes each by up to one step."""
    is_comparable: bool = True
    """False if the size of the data may differ between nodes or between epochs."""
    stands_in: str = ""
    """``steps`` or ``epochs``, if a loop knows no batch size, and counts those as its samples."""
    best: tuple[str, str] | None = None
    """As in ``Counting``."""

    @property
    def sets_length(self) -> bool:
        """Whether a run that this node creates is as long as the plan."""
        return self.count in ("trainer", "loop")

    @property
    def samples(self) -> int:
        """The examples in all steps."""
        return int(self.steps) * self.step_samples

    def counting(self, algorithm: DiLoCo | None) -> Counting:
        """Return the length and the counting of a run that this node creates."""
        if not self.sets_length:
            unit = Unit(self.count) if self.count else None
            return Counting(unit, shares_steps=False, best=self.best)
        if not 0 < self.steps < math.inf:
            raise ValueError(
                'total_samples="trainer" needs a trainer that knows its number of steps: limit its '
                "steps, or its epochs over data that has a length"
            )
        total = (algorithm.total_samples if algorithm else None) or self.samples
        unit = Unit(self.count, self.step_samples) if self.count == "trainer" else None
        if self.stands_in:
            unit = Unit(self.stands_in)
        done = total * self.done // int(self.steps)
        return Counting(unit, done=done, total=total, best=self.best)
