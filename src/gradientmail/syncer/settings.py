"""A node's own settings. All other options belong to the run."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from gradientmail.algorithm.rules import CARRY


@dataclass(frozen=True, slots=True)
class Settings:
    """The checked arguments of ``Session`` that the loop's thread needs. Times are in seconds."""

    learner: str
    poll_interval: float = 1.0
    lease_every: float = 60.0
    lease_timeout: float = 120.0
    compressed: bool = False
    carry: float = CARRY
    scratch: Path | Literal["auto"] | None = None
    quick_poll: float | None = None
    """The shorter interval of a folder or of memory, for quick rounds; None if it is not used.

    Timeouts and retries still count in ``poll_interval``.
    """
    processes: tuple[str, ...] = ()
    """The ``process_tag`` of each of the node's ranks."""
    stop_timeout: float | None = None
    threads: int | None = None
    """The threads for work on tensors; None until the session has counted its spare cores."""
    is_billed: bool = False
    """Whether downloads from the store may cost money."""

    @property
    def shortest_poll(self) -> float:
        """The time between polls in quick rounds."""
        return self.quick_poll or self.poll_interval
