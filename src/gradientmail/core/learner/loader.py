"""``Loader``: how a commit is written into a model that has trained on since its snapshot."""

from collections.abc import Sequence
from typing import NamedTuple

from gradientmail.backend.base import Parameters, Stage
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.learner.shared_state import Arrival, Outgoing

# ruff: noqa: ARG002 - the default ignores what features need


class Kept(NamedTuple):
    """What a fragment has kept of its own steps when it has loaded a commit."""

    share: float
    """Its share of the steps that the commit does not hold."""
    taken: tuple[int, int] | None = None
    """The steps and samples that commits hold, if the loader knows better than the last record."""
    is_lost: bool = False
    """Whether it has kept none, although it was meant to."""


class Loader:
    """Replaces a fragment by its commit, or by a mixture of both if the run has ``mixing``.

    A feature that keeps more needs a snapshot's parameters until its commit arrives. The methods
    other than ``write`` let it hold them, on the background thread.
    """

    keeps_snapshots = False
    """Whether a snapshot's copy of the parameters must outlast the computation of its delta."""

    def hold(self, outgoing: Outgoing) -> None:
        """Note a snapshot that a commit may merge."""

    def release_used(self) -> None:
        """Release the snapshots whose commits the model has."""

    def release(self) -> None:
        """Release all snapshots."""

    async def prepare(self, record: RoundRecord) -> None:
        """Prepare for ``stage``."""

    def stage(self, commits: Sequence[RoundRecord | None], stage: Stage) -> object:
        """Return the ``origin`` of an arrival. Runs on a worker thread.

        ``commits`` are the fragment's since its anchor, with None for each that is forgotten.
        """
        return None

    def write(
        self, parameters: Parameters, arrival: Arrival, mixing: float, *, is_flushing: bool
    ) -> Kept:
        """Write a commit into the model. Runs on the training thread, and again after Ctrl-C."""
        parameters.apply(arrival.staged, mixing=mixing)
        return Kept(mixing)
