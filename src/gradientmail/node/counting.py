"""What the node that creates a run knows about its job's length and its optimizer."""

from dataclasses import dataclass

from gradientmail.algorithm.auto import OptimizerFacts
from gradientmail.features.job.fields import Unit


@dataclass(frozen=True, slots=True)
class Counting:
    """How a new run counts its samples, and the kind of optimizer that its job trains with."""

    unit: Unit | None = None
    done: int = 0
    """The samples that the model was already trained on. The run's count starts there."""
    shares_steps: bool = True
    """Whether ``total_samples`` is one machine's job, whose steps the nodes share."""
    total: int | None = None
    """The job's length, which a new run gets unless its options have one."""
    optimizer: OptimizerFacts | None = None
    """None if the session cannot adjust the optimizer."""
    best: tuple[str, str] | None = None
    """The trainer's own ``best_metric`` and ``best_mode``."""
