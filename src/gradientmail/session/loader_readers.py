"""Opens a node's shard of a data loader, for ``Session`` and the trainers' callbacks."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from weakref import WeakKeyDictionary

from gradientmail.events import LoopCaution
from gradientmail.features.admission.admission import Statement
from gradientmail.features.admission.jobs import Job
from gradientmail.features.job.state import RunState
from gradientmail.features.sharding.assignments import Assignments, StepCounter
from gradientmail.features.sharding.contents import example_hashes
from gradientmail.features.sharding.fingerprint import fingerprints_of
from gradientmail.features.sharding.generators import shift_global_seeds
from gradientmail.features.sharding.loader_shard import LoaderShard, ShardOptions, undealt_pairing
from gradientmail.features.sharding.loaders import shard_for, until_stopping
from gradientmail.features.sharding.pairs import Pairing
from gradientmail.features.sharding.reader import Reader, StreamHistory
from gradientmail.session.job.job_worker import check_statement
from gradientmail.session.worker import Worker

EMPTY_EPOCH = LoopCaution(
    subject="empty epoch",
    detail="session.batches yields nothing, because an earlier call already read to the end of the "
    "run. In a loop over epochs, that means the first epoch consumed the whole run",
    advice="To keep your epochs, pass optimizer= to the session, and use session.shard(loader) in "
    "a loop over session.epochs(N)",
)

_neighbors = WeakKeyDictionary[Worker, list[Assignments]]()
_histories = WeakKeyDictionary[Worker, StreamHistory]()


def open_shard(
    worker: Worker, loader: object, options: ShardOptions, accumulation: int | None = None
) -> LoaderShard:
    """Begin to read ``loader``, on all ranks. Only a trainer passes its ``accumulation``."""
    run_state = worker.run_state
    shift_seeds(run_state)
    reader = Reader(
        coordinator=worker.data_services.coordinator,
        broadcast=worker.broadcast,
        seed=run_state.seed,
        samples_seen=run_state.samples_seen,
        steps=StepCounter(worker.count_steps, worker.thread_id),
        has_run_ended=lambda: _has_run_ended(worker),
        emit=worker.emit,
        neighbors=_neighbors.setdefault(worker, []),
        history=_histories.setdefault(worker, StreamHistory()),
        is_trainer=accumulation is not None,
        accumulation=accumulation or 1,
        is_too_late=run_state.is_finished,
        epoch=options.epoch,
    )
    return shard_for(loader, reader, options)


def shift_seeds(run_state: RunState) -> None:
    """Give this node other random numbers than the run's creator, which keeps the script's own."""
    if not run_state.keeps_seeds:
        shift_global_seeds(run_state.seed + run_state.samples_seen)  # a restart has its old seed


def _has_run_ended(worker: Worker) -> bool:
    """Whether the run has ended. Several ranks can agree on that only during a step."""
    peers = worker.data_services.peers
    if worker.broadcast is None and peers is not None and peers.is_ending():
        return True
    return worker.run_state.stopping


def note_batch(worker: Worker, batch: object, loader_shard: LoaderShard | None) -> None:
    """Record a batch, so that the node's first examples are compared with other nodes'."""
    first = worker.data_services.first_batches
    if loader_shard is not None and loader_shard.is_named:
        first.ignore_examples()
    if first.wants_examples and worker.data_services.coordinator is not None:
        if loader_shard is not None:
            first.cursor = loader_shard.name
            first.advice = loader_shard.advice
        first.add_examples(example_hashes(batch))


class LoaderReaders:
    """Implements ``Session.batches`` for one session.

    It remembers earlier calls, to keep zipped loaders matched, and to warn if one call has already
    read to the end of the run.
    """

    def __init__(self) -> None:
        self._waiting: dict[object, Pairing] = {}
        """The sequential loaders with ``deal=False`` that have not started yet."""
        self._unchecked: Statement | None = None
        """The data of the first call, until it is compared. Later ones may bring other data."""
        self._is_first = True
        self._has_read_to_end = False
        self._has_warned = False

    def batches[T](
        self,
        worker: Callable[[], Worker],
        loader: Iterable[T],
        options: ShardOptions,
        is_stopping: Callable[[], bool],
    ) -> Iterator[T]:
        """Yield the node's batches, epoch after epoch, until ``is_stopping``."""
        key = object()
        if not options.deal and not isinstance(loader, Sequence):
            self._waiting[key] = undealt_pairing(loader, options)
        if self._is_first and not isinstance(loader, Sequence):
            self._unchecked = Statement(
                lambda ranks, _: Job(data=fingerprints_of([loader], options.deal, ranks))
            )
        self._is_first = False

        def read() -> Iterator[T]:
            self._waiting.pop(key, None)
            if (statement := self._unchecked) is not None:
                self._unchecked = None
                check_statement(worker(), statement)
            if is_stopping():
                self._warn_of_empty_epoch(worker)
                return
            beside = replace(options, waiting=tuple(self._waiting.values()))
            with closing(open_shard(worker(), loader, beside)) as loader_shard:
                for batch in until_stopping(loader_shard, is_stopping):
                    note_batch(worker(), batch, loader_shard)
                    yield batch
            self._has_read_to_end = True

        return read()

    def _warn_of_empty_epoch(self, worker: Callable[[], Worker]) -> None:
        if self._has_read_to_end and not self._has_warned:
            self._has_warned = True
            worker().emit(EMPTY_EPOCH)
