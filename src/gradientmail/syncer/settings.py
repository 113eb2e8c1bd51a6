"""A node's own settings. All other options belong to the run."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal


@dataclass(frozen=True, slots=True)
class Settings:
    """The checked arguments of ``Session`` that the loop's thread needs. Times are in seconds."""

    learner: str
    poll_interval: float = 1.0
    lease_every: float = 60.0
    lease_timeout: float = 120.0
    compressed: bool = False
    carry: float = 0.5
    scratch: Path | Literal["auto"] | None = None
