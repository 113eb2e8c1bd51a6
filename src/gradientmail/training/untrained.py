"""Warns if tensors that are not exchanged differ from the run creator's, or change in training.

If a node resumes from a checkpoint, training has already changed its buffers, and that is no reason
to warn. So if the run has commits, the warning waits until the first steps show which tensors
change. After a resume, the warning omits all changing tensors, and all that look like statistics:
two steps of a slow average show in no fingerprint. Otherwise it omits only the tensors that do
both. The others may be real differences, such as the weights of a teacher network that each node
initialized at random.
"""

from collections.abc import Collection, Iterator

from gradientmail.backend.base import Parameters
from gradientmail.backend.fingerprints import differing, is_beyond_rounding
from gradientmail.events import (
    Callback,
    Event,
    ParametersStayLocal,
    RanksDiffer,
    StatisticsStayLocal,
)
from gradientmail.exchange.records import Manifest
from gradientmail.run import probable_statistics, untrained_difference

WATCHED_STEPS = 2
"""The warning waits for this many steps. One is too few, because a loop may update its moving
averages after it calls ``session.step``."""


class UntrainedCheck:
    """Compares a model's fingerprints, and warns once. Used on the training thread."""

    def __init__(self, manifest: Manifest, parameters: Parameters, announce: Callback) -> None:
        """Take the fingerprints of the model as it joins the run, and compare the node's ranks."""
        self._manifest, self._announce = manifest, announce
        self._joined, self._saved = parameters.fingerprints(), set(parameters.saved_locally())
        self._steps = 0
        self.is_pending = untrained_difference(manifest, self._joined) is not None
        if unequal := parameters.unequal_replicas() - probable_statistics(manifest):
            announce(RanksDiffer(parts=tuple(sorted(unequal))))

    def step(self, parameters: Parameters, *, resumed: bool = False) -> None:
        """Count a step, and report once ``WATCHED_STEPS`` steps have passed."""
        self._steps += 1
        if self._steps == WATCHED_STEPS:
            changed = set(differing(parameters.fingerprints(), self._joined))
            statistics = probable_statistics(self._manifest, averages=resumed)
            self.report(changed | statistics if resumed else changed & statistics)

    def changes(self, parameters: Parameters) -> Iterator[Event]:
        """Warnings about saved tensors that the session's training has changed only locally.

        Frozen weights also change by rounding, when an adapter is merged and unmerged. So changes
        are reported only if one of them is larger, or is in a tensor that looks like a statistic.
        """
        saved = parameters.saved_locally()
        unfrozen = {name for name, is_trainable in saved.items() if is_trainable}
        others = saved.keys() - unfrozen - set(parameters.local_buffers)
        now = parameters.fingerprints() if unfrozen or others else {}
        changed = set(differing(now, self._joined))
        suspects = others & probable_statistics(self._manifest)
        if not parameters.merged_adapters():  # these have a warning of their own
            suspects |= {x for x in changed & others if is_beyond_rounding(x, self._joined, now)}
        if trained := changed & unfrozen:
            yield ParametersStayLocal(tensors=tuple(sorted(trained)))
        filled = others - self._saved
        statistics = changed & others if changed & suspects else set[str]()
        if local := filled | statistics:
            yield StatisticsStayLocal(tensors=tuple(sorted(local)))

    def end(self) -> None:
        """Report now if the session ends before ``WATCHED_STEPS`` steps. Omit likely statistics."""
        self.report(probable_statistics(self._manifest))

    def report(self, changing: Collection[str] = ()) -> None:
        """Report the tensors that differ and are not ``changing``."""
        was_pending, self.is_pending = self.is_pending, False
        if was_pending and (event := untrained_difference(self._manifest, self._joined, changing)):
            self._announce(event)
