"""The outcome of one measurement, as text and as JSON."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from gpu.fleet import Run
from gpu.task import Result


@dataclass(frozen=True)
class Outcome:
    """A run with its figures and the lines that show them, or with the reason why it has none."""

    title: str
    run: Run | None = None
    figures: Result = field(default_factory=dict)
    lines: Sequence[str] = ()
    failure: str = ""

    def __str__(self) -> str:
        if self.failure:
            return f"{self.title} has FAILED: {self.failure}"
        return "\n  ".join([self.title, *self.lines])

    def as_json(self) -> Result:
        """Return the figures, with all that the processes have recorded and printed."""
        own = {"title": self.title, "figures": self.figures, "failure": self.failure}
        return own | (self.run._asdict() if self.run else {})
