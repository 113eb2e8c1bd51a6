"""A node's own settings. All other options belong to the run."""

from dataclasses import dataclass

from gradientmail.backend.base import Backend

POLL = 1.0
QUICK_POLL = 0.02
"""The shortest default time between polls of a folder or of memory."""
REMOTE_POLL = 0.1
"""The shortest default time between polls of any other store."""


@dataclass(frozen=True)
class Settings:
    """The validated options that apply to one node, not to the whole run. Times are in seconds.

    The defaults here serve nodes without a ``Session``: a dedicated aggregator, and simulated ones.
    """

    learner: str
    poll_interval: float = POLL
    lease_every: float = 60.0
    """The time between this node's heartbeats."""
    lease_timeout: float = 120.0
    """How long another node's lease lasts without a heartbeat, unless it renews less often."""
    compressed: bool = False
    quick_poll: float | None = None
    """The shorter poll interval for fast rounds; None if the user has set ``poll_interval``.

    Timeouts and retries are still multiples of ``poll_interval``.
    """
    stop_timeout: float | None = None
    is_remote: bool = False
    """Whether requests go to a server, which may charge for them."""
    backend: Backend | None = None
    """The backend that computes the rounds, if the user has chosen one."""
    processes: tuple[str, ...] = ()
    """Identifies each of the node's processes on its machine, in the node's heartbeats."""

    @property
    def shortest_poll(self) -> float:
        """The least time between polls, which a node reaches if rounds are short."""
        if self.quick_poll is None:
            return self.poll_interval
        return max(self.quick_poll, REMOTE_POLL) if self.is_remote else self.quick_poll

    @property
    def steady_poll(self) -> float:
        """The time between polls for anything but a round's objects, such as a barrier."""
        return self.poll_interval if self.is_remote else self.shortest_poll
