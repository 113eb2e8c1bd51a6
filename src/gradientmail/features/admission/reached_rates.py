"""Records the learning rates that a run has reached.

A script may build its optimizer with the decayed rate from its checkpoint. That is the same job,
although its rate differs from the run's first one.
"""

import hashlib
from collections.abc import Callable, Sequence

from gradientmail.features.admission.comparison import RATES
from gradientmail.features.admission.jobs import Job

MOST_RATES = 1000
"""A node records at most this many rates."""


def mark_of(job: Job, rate: float) -> str:
    """Name the fact that a run has reached ``rate``, since it got the rates that ``job`` has."""
    first = sorted(item for item in job.settings.items() if item[0].rpartition(".")[2] in RATES)
    return "rate-" + hashlib.sha256(f"{first} {rate:.4e}".encode()).hexdigest()[:16]


class ReachedRates:
    """Watches a script's learning rates, and reports each new one that lasts for two steps.

    A schedule that changes the rate in every step has too many to record.
    """

    def __init__(
        self, read: Callable[[], Sequence[float]], record: Callable[[float], None]
    ) -> None:
        self._read = read
        self._record = record
        self._lasting = read()
        self._previous = self._lasting
        self._recorded = set[float]()

    def note_step(self) -> None:
        """Look at the rates after a step."""
        rates = self._read()
        if rates == self._previous != self._lasting:
            self._note(rates)
        self._previous = rates

    def note_end(self) -> None:
        """Record the rates that the script leaves with, since it may have saved them."""
        self._note(self._read())

    def _note(self, rates: Sequence[float]) -> None:
        for rate, before in zip(rates, self._lasting, strict=False):
            # A script may decay its rate once more, save it, and be killed before the next step.
            decayed = [rate * rate / before] if 0 < rate < before else []
            for each in {rate, *decayed} - self._recorded if rate != before else ():
                if len(self._recorded) < MOST_RATES:
                    self._recorded.add(each)
                    self._record(each)
        self._lasting = rates
