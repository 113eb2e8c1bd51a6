"""The data that ``GradientMailCallback.shard`` returns, since a callback cannot reach ``fit``'s."""

import itertools
import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from operator import itemgetter
from typing import Any, NamedTuple

import keras
import numpy as np

from gradientmail.errors import SessionClosed
from gradientmail.features.sharding.catalog import DataDescription
from gradientmail.features.sharding.fingerprint import of_examples
from gradientmail.features.sharding.generators import RandomScope, global_generators
from gradientmail.features.sharding.indexed import RedrawnBatches
from gradientmail.features.sharding.loader_shard import LoaderShard, ShardOptions
from gradientmail.features.sharding.parts import length_of
from gradientmail.session.loader_readers import note_batch, open_shard
from gradientmail.session.worker import Worker


class _ArrayBatches(Sequence[Any]):
    """The batches of some arrays, the same on all nodes. The last is filled up from the first."""

    def __init__(self, arrays: tuple[Any, ...], batch_size: int) -> None:
        self.arrays = keras.tree.map_structure(np.asarray, arrays)
        lengths = {len(array) for array in keras.tree.flatten(self.arrays)}
        if len(lengths) != 1 or 0 in lengths:
            raise ValueError(f"the arrays must have one length above 0, not {sorted(lengths)}")
        [examples] = lengths
        self.batch_size = min(batch_size, examples)
        order = np.random.RandomState(0).permutation(examples)  # no version of NumPy changes it
        self._rows = np.resize(order, (math.ceil(examples / self.batch_size), self.batch_size))

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: Any) -> Any:
        return keras.tree.map_structure(itemgetter(self._rows[index]), self.arrays)


class _DatasetBatches(RedrawnBatches):
    """Lets a ``PyDataset`` be sharded by index, although its hooks may shuffle its examples."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self._pass: int | None = -1
        """The pass that the batches were drawn for; None if they stand for whichever comes next."""

    def begin_pass(self, number: int, seed_pass: Callable[[int], None]) -> None:
        """Call the data set's hooks, unless its batches are those of this pass already."""
        length = len(self)
        if self._pass not in (number, None):
            with RandomScope(global_generators()).entered():
                seed_pass(number)
                self._dataset.on_epoch_end()
                self._dataset.on_epoch_begin()
        self._pass = number if len(self) == length else None  # another length has its own passes

    def __len__(self) -> int:
        return self._dataset.num_batches

    def __getitem__(self, index: Any) -> Any:
        if index >= len(self):
            raise IndexError(index)
        return self._dataset[index]


class _Drawn(NamedTuple):
    """A batch that Keras has read, and not trained on yet."""

    batch: Any
    is_sharded: bool


class ShardedData(keras.utils.PyDataset):
    """Gives ``fit`` this node's next batch, whichever index it asks for.

    Keras also reads batches while no session is open, to build the model or ahead of the last
    step. Those come from the start of the data, and the run does not count them. Since Keras
    prefetches, a batch counts only when the callback passes it to ``count``.
    """

    def __init__(self, arrays: tuple[Any, ...], batch_size: int, deal: bool | str) -> None:
        """``arrays`` are the arguments ``x``, ``y`` and ``sample_weight``, as far as given."""
        super().__init__()
        [data, *_] = arrays
        self._dataset = data if isinstance(data, keras.utils.PyDataset) else None
        self._arrays: tuple[Any, ...] = ()
        self.batch_size: int | None = None
        """None if the data comes in batches."""
        if isinstance(data, keras.utils.PyDataset) and data.num_batches:
            data = _DatasetBatches(data)
        elif len(arrays) > 1 or isinstance(data, dict) or hasattr(data, "shape"):
            data = _ArrayBatches(arrays, batch_size)
            self._arrays = data.arrays
            self.batch_size = data.batch_size
        if isinstance(data, Iterator | keras.utils.PyDataset):
            raise TypeError(
                "shard needs arrays, or batches that can be read again. Give each node a "
                "generator of its own, and pass deal=False to GradientMailCallback"
            )
        self._data: Iterable[Any] = data
        self._deal = deal
        self._worker: Worker | None = None
        self._shard: LoaderShard | None = None
        self.trained = 0
        """The batches that this ``fit`` call has counted."""
        self._drawn = deque[_Drawn]()
        self._batches: Iterator[Any] = iter(())
        self._spares = itertools.chain.from_iterable(itertools.repeat(data))
        self._lock = threading.RLock()  # TensorFlow and JAX prefetch on threads of their own

    def fingerprint(self, _ranks: int) -> dict[str, DataDescription]:
        """Describe arrays for the run's job. Ready batches may be shuffled by each node."""
        if not (self._arrays and self._deal):
            return {}
        name = self._deal if isinstance(self._deal, str) else ""
        return {name: replace(of_examples(_ArrayBatches(self._arrays, 1)), name=name)}

    def examples_in_batch(self) -> int | None:
        """Return the batch size of the arrays, or else that of the first batch, if it shows one."""
        if self.batch_size is not None:
            return self.batch_size
        first, *_ = keras.tree.flatten(next(iter(self._data), None))
        shape: Sequence[int] = getattr(first, "shape", ())
        return int(shape[0]) if len(shape) else None

    @property
    def num_batches(self) -> int | None:
        """The batches in an epoch on one machine; None if the data has no length."""
        return length_of(self._data)

    def __len__(self) -> int:
        return len(self._data)  # pyrefly: ignore[bad-argument-type]

    def on_epoch_begin(self) -> None:
        """Call the script's hook, in which its data set may draw new examples."""
        if self._dataset is not None and not self._is_dealt:
            self._dataset.on_epoch_begin()

    def on_epoch_end(self) -> None:
        """Call the script's hook."""
        if self._dataset is not None and not self._is_dealt:
            self._dataset.on_epoch_end()

    @property
    def _is_dealt(self) -> bool:
        """If so, the hooks follow the passes of the shared order, and not this node's epochs."""
        return self._shard is not None and bool(self._deal)

    def __getitem__(self, index: int) -> Any:
        with self._lock:
            return self.batch(self.trained + len(self._drawn))

    def batch(self, number: int) -> Any:
        """Return the batch with this number in the ``fit`` call; the same until it is counted."""
        with self._lock:
            if number < self.trained:  # for an iterator that Keras has dropped
                return next(self._spares)
            while number >= self.trained + len(self._drawn):
                self._drawn.append(self._draw())
            return self._drawn[number - self.trained].batch

    def _draw(self) -> _Drawn:
        if self._shard is not None:
            with suppress(StopIteration, SessionClosed):
                return _Drawn(self._next_of(self._shard), is_sharded=True)
        return _Drawn(next(self._spares), is_sharded=False)

    def _next_of(self, shard: LoaderShard) -> Any:
        """Return the shard's next batch. Raises ``StopIteration`` if it has none for now."""
        with suppress(StopIteration):
            return next(self._batches)
        # A list's next pass begins with the batches that are drawn, but not counted yet.
        is_list = isinstance(self._data, Sequence)
        repeated = sum(drawn.is_sharded for drawn in self._drawn) if is_list else 0
        self._batches = itertools.islice(shard.uncounted_epoch(), repeated, None)
        return next(self._batches)

    def begin_fit(self) -> None:
        """Forget the batches that Keras has read to build the model, or in an earlier ``fit``."""
        with self._lock:
            self.trained = 0
            self._drawn.clear()

    def open(self, worker: Worker, epochs: int) -> None:
        """Shard the batches from now on. ``epochs`` is as in ``ShardOptions``."""
        with self._lock:
            options = ShardOptions(deal=self._deal, epochs=epochs)
            self._worker = worker
            self._shard = open_shard(worker, self._data, options)
            self._batches = iter(())

    def count(self, batches: int) -> None:
        """Record that the node's next step has trained on this many more batches."""
        with self._lock:
            for _ in range(min(batches, len(self._drawn))):
                drawn = self._drawn.popleft()
                self.trained += 1
                if drawn.is_sharded and self._shard is not None and self._worker is not None:
                    self._shard.count_batch()
                    note_batch(self._worker, drawn.batch, self._shard)

    def close(self) -> None:
        """Stop sharding."""
        with self._lock:
            if self._shard is not None:
                self._shard.close()
            self._worker = None
            self._shard = None
            self._batches = iter(())


class EpochBatches(keras.utils.PyDataset):
    """Gives each epoch of ``fit`` the batches that follow those trained on so far.

    Keras drops what it has prefetched when an epoch ends early. The next epoch gets that again.
    """

    def __init__(self, data: ShardedData, steps: int | None) -> None:
        """An epoch has this many ``steps``, or else as many as ``data`` has batches."""
        super().__init__()
        self._data = data
        self._steps = steps or data.num_batches
        self._first = 0
        self.is_in_epoch = False

    @property
    def num_batches(self) -> int | None:
        """The batches in an epoch on one machine; None if it has no end."""
        return self._steps

    def on_epoch_begin(self) -> None:
        """Go on after the last batch that was counted."""
        self.is_in_epoch = True
        self._first = self._data.trained
        self._data.on_epoch_begin()

    def on_epoch_end(self) -> None:
        """Call the script's hook."""
        self.is_in_epoch = False
        self._data.on_epoch_end()

    def __getitem__(self, index: int) -> Any:
        return self._data.batch(self._first + index)
