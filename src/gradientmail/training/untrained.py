"""Decides when to warn that tensors which are not exchanged differ from the run creator's.

If a node resumes from a checkpoint, training has already changed its buffers, and that is no reason
to warn. So if the run has commits, the warning waits until the first steps show which tensors
change. After a resume, the warning omits all changing tensors. Otherwise it omits only those that
also look like statistics. The others may be real differences, such as the weights of a teacher
network that each node initialized at random.
"""

from collections.abc import Collection, Mapping

from gradientmail.backend.base import Parameters
from gradientmail.backend.fingerprints import differing
from gradientmail.events import Callback
from gradientmail.exchange.records import Manifest
from gradientmail.run import probable_statistics, untrained_difference

WATCHED_STEPS = 2
"""The warning waits for this many steps. One is too few, because a loop may update its moving
averages after it calls ``session.step``."""


class UntrainedCheck:
    """Reports ``UntrainedPartsDiffer`` at most once. Used on the training thread."""

    def __init__(self, manifest: Manifest, joined: Mapping[str, str], announce: Callback) -> None:
        """``joined`` are the model's fingerprints when it joined the run."""
        self._manifest, self._joined, self._announce = manifest, joined, announce
        self._steps = 0
        self.is_pending = untrained_difference(manifest, joined) is not None

    def step(self, parameters: Parameters, *, resumed: bool = False) -> None:
        """Count a step, and report once ``WATCHED_STEPS`` steps have passed."""
        self._steps += 1
        if self._steps == WATCHED_STEPS:
            changed = set(differing(parameters.fingerprints(), self._joined))
            statistics = probable_statistics(self._manifest, averages=False)
            self.report(changed if resumed else changed & statistics)

    def end(self) -> None:
        """Report now if the session ends before ``WATCHED_STEPS`` steps. Omit likely statistics."""
        self.report(probable_statistics(self._manifest))

    def report(self, changing: Collection[str] = ()) -> None:
        """Report the tensors that differ and are not ``changing``."""
        was_pending, self.is_pending = self.is_pending, False
        if was_pending and (event := untrained_difference(self._manifest, self._joined, changing)):
            self._announce(event)
