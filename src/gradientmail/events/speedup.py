"""A run's speedup over its fastest node alone, as ``status`` and a node's last log line show it."""

from dataclasses import dataclass

from gradientmail.events.base import counted

MOST_DROPPED = 0.5
"""With short sync intervals, a healthy run drops about a fifth of its steps."""
LEAST_MINUTES = 3
"""A shorter run shows no factor. That leaves out a node's imports, and would look too good."""
_UNITS = (("h", 3600), ("min", 60), ("s", 1))


@dataclass(frozen=True, slots=True, kw_only=True)
class Speedup:
    """A run's speed in steps, compared with its fastest node alone. It says nothing of the loss."""

    seconds: float
    """The time during which the run had nodes, including their joining and leaving."""
    seconds_alone: float
    """The time that the fastest node would have needed for the same steps."""
    fastest: str
    nodes: int
    """The most nodes that have trained together."""
    repeated: float
    """The share of the nodes' steps that went beyond the job's length."""
    dropped: float
    """The share of the nodes' steps that no commit holds."""
    waiting: float
    """The share of the nodes' possible steps whose time went into joining, syncing and leaving."""
    intervals: float
    """The sync intervals so far."""
    job_intervals: float | None
    """The sync intervals in the whole job, at the pace so far; None if the run has no length."""

    @property
    def factor(self) -> float:
        """How many times as fast as its fastest node the run has been."""
        return self.seconds_alone / self.seconds if self.seconds else 1.0

    @property
    def is_reliable(self) -> bool:
        """Whether the run has lasted so long that ``factor`` is near what a stopwatch shows."""
        return self.seconds >= 60 * LEAST_MINUTES

    def sentences(self) -> tuple[str, str]:
        """The times, and then what has cost time."""
        times = f"the speedup is shown from {LEAST_MINUTES} minutes of training on"
        if self.is_reliable:
            taken, alone = _in_one_unit(self.seconds, self.seconds_alone)
            times = (
                f"speedup in steps {self.factor:.2f}: {taken}, where the fastest node, "
                f"{self.fastest}, would have needed {alone} alone"
            )
        done = max(round(self.intervals), 1)
        intervals = counted(done, "sync interval")
        if self.job_intervals is not None and round(self.job_intervals) > done:
            intervals = f"{done} of about {round(self.job_intervals)} sync intervals"
        shares = (
            f"steps: {self.repeated:.0%} repeated, {self.waiting:.0%} spent waiting, "
            f"{self.dropped:.0%} dropped while commits were on their way (up to {MOST_DROPPED:.0%} "
            f"needs no action); {intervals}"
        )
        return times, shares


def _in_one_unit(*durations: float) -> list[str]:
    """Format durations so that they can be compared at a glance."""
    unit, size = next(each for each in _UNITS if min(durations) >= 10 * each[1] or each[1] == 1)
    digits = 1 if min(durations) < 10 else 0
    return [f"{seconds / size:,.{digits}f} {unit}" for seconds in durations]
