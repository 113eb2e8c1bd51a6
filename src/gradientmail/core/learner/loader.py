"""``Loader``: how a commit is written into a model that has trained on since its snapshot."""

from collections.abc import Sequence
from typing import NamedTuple

from gradientmail.backend.base import Parameters, Stage
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.learner.shared_state import Arrival

# ruff: noqa: ARG002 - the default ignores what features need


class Kept(NamedTuple):
    """What a fragment has kept of its own steps when it has loaded a commit."""

    share: float
    """The fraction that it has kept of the steps that the commit does not hold."""
    taken: tuple[int, int] | None = None
    """The node's steps and samples that commits have merged; None for those in the record."""
    is_lost: bool = False
    """Whether the fragment should have kept some steps, but could not."""


class Loader:
    """Replaces a fragment by its commit, or by a mixture of both if the run has ``mixing``.

    A subclass may keep the steps that the node has made since its snapshot. Only ``write`` runs on
    the training thread.
    """

    keeps_snapshots = False
    """Whether a snapshot's copy of the parameters must outlast the computation of its delta."""

    async def prepare(self, record: RoundRecord) -> None:
        """Bring into memory what ``stage`` will read for this commit."""

    def stage(self, commits: Sequence[RoundRecord | None], stage: Stage) -> object:
        """On a worker thread, return what is needed to keep later steps, for ``Arrival.origin``.

        ``commits`` are the fragment's since the one that the model holds, with None for each whose
        record is no longer known. ``stage`` copies arrays to the model's devices.
        """
        return None

    def write(
        self, parameters: Parameters, arrival: Arrival, mixing: float, *, is_flushing: bool
    ) -> Kept:
        """Write a commit into the model. Runs on the training thread, and again after Ctrl-C."""
        parameters.apply(arrival.staged, mixing=mixing)
        return Kept(mixing)
