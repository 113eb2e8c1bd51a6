"""Decides when to warn that tensors outside the run differ from those of its creator.

A node that resumes from a checkpoint brings buffers that training has changed, and those are no
fault. So in a run with commits the warning waits for the first steps. It omits what they change
if the node has resumed. Otherwise it omits only statistics, since a teacher may be newly drawn.
"""

from collections.abc import Collection, Mapping

from gradientmail.backend.base import Parameters
from gradientmail.backend.fingerprints import differing
from gradientmail.events import Callback
from gradientmail.exchange.records import Manifest
from gradientmail.run import probable_statistics, untrained_difference

WATCHED_STEPS = 2
"""Steps before the warning. A loop may update its averages only after ``session.step``."""


class UntrainedCheck:
    """Reports ``UntrainedPartsDiffer`` at most once. Used on the training thread."""

    def __init__(self, manifest: Manifest, joined: Mapping[str, str], announce: Callback) -> None:
        """``joined`` are the model's fingerprints when it joined the run."""
        self._manifest, self._joined, self._announce = manifest, joined, announce
        self._steps = 0
        self.is_pending = untrained_difference(manifest, joined) is not None

    def step(self, parameters: Parameters, *, resumed: bool = False) -> None:
        """Count a step, and report after the last watched one."""
        self._steps += 1
        if self._steps == WATCHED_STEPS:
            changed = set(differing(parameters.fingerprints(), self._joined))
            statistics = probable_statistics(self._manifest, averages=False)
            self.report(changed if resumed else changed & statistics)

    def end(self) -> None:
        """Report if the session had too few steps to show what training changes."""
        self.report(probable_statistics(self._manifest))

    def report(self, changing: Collection[str] = ()) -> None:
        """Report the tensors that differ and are not ``changing``."""
        was_pending, self.is_pending = self.is_pending, False
        if was_pending and (event := untrained_difference(self._manifest, self._joined, changing)):
            self._announce(event)
