"""The loader that ``Session.shard`` returns, and the reading of its batches."""

import copy
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from gradientmail.features.sharding.loader_shard import LoaderShard, ShardOptions
from gradientmail.features.sharding.parts import length_of
from gradientmail.features.sharding.samplers import has_state, indexed_loader
from gradientmail.features.sharding.streams import StreamShard
from gradientmail.session.loader_readers import note_batch, open_shard
from gradientmail.session.loop.batch_size import BatchSizes, samples_or_one
from gradientmail.session.loop.timeline import LoopData
from gradientmail.session.loop.training_loop import TrainingLoop
from gradientmail.utils.tracebacks import with_plain_refusals

_END: Any = object()


class ShardedLoader[T]:
    """The result of ``Session.shard``: a loader whose training passes yield this node's batches.

    Its attributes are those of the wrapped loader. So is its length, except from the end of a
    training pass to the end of that epoch: then it is the number of batches in the pass.
    """

    def __init__(self, reader: "BatchReader[T]", iterate: Callable[..., Iterator[T]]) -> None:
        vars(self).update(_loader=reader.loader, _reader=reader, _iterate=iterate)

    def __iter__(self) -> Iterator[T]:
        self._reader.forget_pass(begins_another=True)
        return with_plain_refusals(self._iterate(self._reader))

    def __len__(self) -> int:
        return self._reader.length_for_script()

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._loader, name, value)


def unwrapped[T](loader: Iterable[T]) -> Iterable[T]:
    """Return the script's own loader, which may have been sharded before."""
    return vars(loader)["_loader"] if isinstance(loader, ShardedLoader) else loader


class BatchReader[T]:
    """Draws this node's batches for a loader from ``Session.shard``.

    A batch counts as read only once the script trains on it, so that the others can be returned.
    """

    def __init__(
        self,
        loader: Iterable[T],
        options: ShardOptions,
        accumulation: int | None,
        loop: TrainingLoop,
    ) -> None:
        if not length_of(loader):
            raise ValueError(
                "session.shard needs a loader with a length of at least one batch. For a stream, "
                "loop over session.steps(total), and take the batches from session.batches(loader)"
            )
        self.loader: Any = loader
        self.options = options
        self.accumulation = accumulation
        self.length_reads = 0
        """How often the script has called ``len``."""
        self._pass_length: int | None = None
        """The batches in the training pass that has just ended, by which scripts divide sums."""
        self._has_told_share = False
        """Whether the script's last ``len`` was that of such a pass, and not the whole loader's."""
        self.may_have_misled = False
        """Whether a whole pass has followed that, and no further ``len``."""
        self.is_companion = False
        """Whether the script reads it beside the loader whose passes are the epochs."""
        self._loop = loop
        self._epochs = 0
        self._epoch: int | None = None
        self._loader_shard: LoaderShard | None = None
        self._batches: Iterator[T] = iter(())
        self._drawn = 0
        """The batches that were taken from ``_batches``."""
        self._uncounted = 0
        self._spares: Generator[T] | None = None
        self.sizes = BatchSizes(_batch_size_of(loader), _examples_in(loader))

    def describe(self, *, is_lasting: bool = True) -> LoopData:
        """Return the loader's sizes."""
        batches = len(self.loader)
        samples = max(round(_examples_in(self.loader) / batches), 1)
        return LoopData(batches, samples, self.accumulation, self.options.name, is_lasting)

    def length_for_script(self) -> int:
        """Return the loader's length, and note that the script has asked for it."""
        self.length_reads += 1
        self.may_have_misled = False
        self._has_told_share = self._pass_length not in (None, len(self.loader))
        return self._pass_length or len(self.loader)

    def forget_pass(self, *, begins_another: bool = False) -> None:
        """Let the script see the loader's whole length again."""
        self.may_have_misled = begins_another and (self._has_told_share or self.may_have_misled)
        self._has_told_share = False
        self._pass_length = None

    def begin_pass(
        self, *, is_companion: bool = False, epochs: int = 0, epoch: int | None = None
    ) -> None:
        """Restart the workers, so that they see the script's changes to its data set.

        ``epochs`` and ``epoch`` are as in ``ShardOptions``.
        """
        self._epochs = epochs
        self._epoch = epoch
        self.is_companion |= is_companion
        if self._loader_shard is not None and self._loader_shard.is_dealt:
            self._batches = iter(())

    def draw(self, *, is_idle: bool) -> T:
        """Return the node's next batch or, for an idle step, one that uses up no data."""
        if not is_idle:
            if self._spares is not None:
                self._close_spares()
            batch = self._next_assigned()
            if batch is not _END:  # else the run has ended while a stream was fast-forwarded
                return batch
        self._spares = self._spares or self._unsharded()
        return next(self._spares)

    def count(self) -> None:
        """Record that the next step trains on the batches that were drawn."""
        while self._uncounted and self._loader_shard is not None:
            self._uncounted -= 1
            self._loader_shard.count_batch()

    def put_back(self, batches: int, *, restarts: bool) -> int:
        """Undo the last draws, and return how many of them the next pass would get again.

        If it ``restarts``, an unsharded loader begins its pass again.
        """
        can_go_back = not isinstance(self._loader_shard, StreamShard)
        undone = min(batches, self._uncounted) if can_go_back else 0
        self._uncounted -= undone
        if batches:
            self.sizes.put_back()
        if restarts:
            self._batches = iter(())
            self._drawn = 0
        return undone

    def take_again(self, batches: int) -> None:
        """Count this many of the batches that were put back, without loading them again."""
        if self._loader_shard is not None and self._loader_shard.is_dealt:
            self._uncounted += batches
            self.count()

    def epochs_ahead(self, *, of_last: bool = False) -> int | None:
        """Return by how many epochs the next batch, or the last one, is ahead of this pass.

        None if it belongs to an earlier epoch, or if the data's order does not show that.
        """
        if self._loader_shard is None or self._epoch is None:
            return None
        epoch = self._loader_shard.epoch_of_batch(self._uncounted - of_last)
        lead = -1 if epoch is None else epoch - self._epoch
        return lead if 0 <= lead <= self._epochs else None

    def end_pass(self, length: int | None) -> None:
        """Let the loader run the code after its last batch. A complete pass has a ``length``."""
        self._pass_length = length
        self.count()
        self._close_spares()
        if self._drawn == len(self.loader):
            next(self._batches, None)

    def continue_from(self, batches: Iterator[T], drawn: int) -> None:
        """Take over a pass of the plain loader, since the script trains on it after all."""
        loader_shard = self._open_shard()
        if loader_shard.is_dealt:  # its first batches stand in for as many of the node's own
            for _ in range(drawn):
                self._next_assigned()
        else:
            self._batches = batches
            self._drawn = drawn

    def close(self) -> None:
        """Return the data that this node holds, and restore the loader."""
        self._close_spares()
        self._batches = iter(())
        self._uncounted = 0
        if self._loader_shard is not None:
            self._loader_shard.close()
        self._loader_shard = None

    def _open_shard(self) -> LoaderShard:
        if self._loader_shard is None:
            options = replace(self.options, epochs=self._epochs, epoch=self._epoch)
            self._loader_shard = open_shard(self._loop.worker, self.loader, options)
        return self._loader_shard

    def _next_assigned(self) -> T:
        loader_shard = self._loader_shard or self._open_shard()
        batch = next(self._batches, _END)
        if batch is _END:
            self.count()
            self._batches = loader_shard.uncounted_epoch()
            self._drawn = 0
            batch = next(self._batches, _END)
        if batch is not _END:
            self._drawn += 1
            self._uncounted += 1
            self.sizes.note(batch)
            note_batch(self._loop.lifecycle.worker, batch, loader_shard)
        return batch

    def _unsharded(self) -> Generator[T]:
        """Yield the loader's own batches. One that keeps its position gets it back afterwards."""
        stateful: Any = indexed_loader(self.loader)
        state = copy.deepcopy(stateful.state_dict()) if has_state(stateful) else None
        try:
            while True:
                batch = _END
                for batch in self.loader:
                    yield batch
                if batch is _END:
                    raise ValueError("the loader has no batches, or cannot start again")
        finally:
            if state is not None:
                stateful.load_state_dict(state)

    def _close_spares(self) -> None:
        if self._spares is not None:
            self._spares.close()
            self._spares = None


def _batch_size_of(loader: Any) -> int:
    """The examples in a full batch; 0 if the loader does not say."""
    if isinstance(loader, Sequence):
        return samples_or_one(loader[0])
    batch_sampler = getattr(indexed_loader(loader) or loader, "batch_sampler", None)
    return getattr(batch_sampler, "batch_size", None) or 0


def _examples_in(loader: Any) -> int:
    """The size of the data set; 0 if it is unknown."""
    if isinstance(loader, Sequence):
        return len(loader) * samples_or_one(loader[0])
    return length_of(getattr(indexed_loader(loader) or loader, "dataset", None)) or 0
