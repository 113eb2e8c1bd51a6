"""Warns if nodes read the same batches, or if a trainer's schedule lags behind the run."""

from gradientmail.events import JobCaution
from gradientmail.features.sharding.contents import digest
from gradientmail.features.sharding.loader_shard import LoaderShard
from gradientmail.session.loader_readers import note_batch
from gradientmail.session.session import Session, worker_of

BATCHES = 4
"""Nodes compare a digest of this many initial batches."""
NO_LENGTH = (
    'To shard the data, start the run with GradientMailCallback(mailbox, total_samples="trainer")'
)
ADVANCED = 0.1
"""Warn once the run is ahead of a trainer's schedule by more than this fraction of it."""


class Advice:
    """Warns of two mistakes in one ``fit`` call of a trainer.

    The node may read the same batches as another, or restart its learning-rate schedule in a run
    that is already far along.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._worker = worker_of(session)
        self._worker.data_services.first_batches.advice = NO_LENGTH
        self._digests: list[str] = []
        self._samples_per_node = session.samples_seen / self._worker.run_state.live
        self._first_rate: float | None = None
        self._has_warned = False

    def see_batch(self, batch: object, loader_shard: LoaderShard | None) -> None:
        """Record a batch for comparison with other nodes, unless the first ones are identical."""
        note_batch(self._worker, batch, loader_shard)
        if len(self._digests) < BATCHES:
            self._digests.append(digest(batch))
            if len(self._digests) == BATCHES and len(set(self._digests)) > 1:
                self._worker.data_services.first_batches.add_digest(digest(self._digests))

    def see_rate(self, rate: float, planned_samples: float) -> None:
        """Record a step's learning rate, for a schedule that counts this node's steps from 0."""
        if self._first_rate is None:
            self._first_rate = rate
        is_run_ahead = self._samples_per_node > ADVANCED * planned_samples > 0
        if rate != self._first_rate and is_run_ahead and not self._has_warned:
            self._has_warned = True
            self._worker.emit(
                JobCaution(
                    subject="schedule",
                    detail="this trainer's learning-rate schedule restarts from the beginning in a "
                    f"run that has already trained on {self._session.samples_seen} samples, which "
                    "can harm the model",
                    advice="Resume from a checkpoint, or start a new run whose schedule follows "
                    'its progress: pass total_samples="trainer" to GradientMailCallback',
                )
            )
