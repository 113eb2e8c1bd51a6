"""The data that ``GradientMailCallback.shard`` returns, since a callback cannot reach ``fit``'s."""

import itertools
import math
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from operator import itemgetter
from typing import Any

import keras
import numpy as np

from gradientmail.errors import SessionClosed
from gradientmail.exchange.catalog import DataDescription
from gradientmail.session.data.fingerprint import of_examples
from gradientmail.session.data.parts import length_of
from gradientmail.session.session import Session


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


class _DatasetBatches(Sequence[Any]):
    """Lets a ``PyDataset`` be sharded by index."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __len__(self) -> int:
        return self._dataset.num_batches

    def __getitem__(self, index: Any) -> Any:
        if index >= len(self):
            raise IndexError(index)
        return self._dataset[index]


class ShardedData(keras.utils.PyDataset):
    """Gives ``fit`` this node's next batch, whichever index it asks for.

    Keras also reads batches while no session is open, to build the model or ahead of the last
    step. Those come from the start of the data, and the run does not count them.
    """

    def __init__(
        self,
        arrays: tuple[Any, ...],
        batch_size: int,
        deal: bool | str,
        session: Callable[[], Session | None],
    ) -> None:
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
        self._session = session
        self._reads_for: Session | None = None
        self._batches: Iterator[Any] = iter(())
        self._spares = itertools.chain.from_iterable(itertools.repeat(data))
        self._lock = threading.Lock()  # TensorFlow and JAX prefetch on threads of their own

    def fingerprint(self, _ranks: int) -> dict[str, DataDescription]:
        """Describe arrays for the run's job. Ready batches may be shuffled by each node."""
        if not (self._arrays and self._deal):
            return {}
        name = self._deal if isinstance(self._deal, str) else ""
        return {name: replace(of_examples(_ArrayBatches(self._arrays, 1)), name=name)}

    @property
    def num_batches(self) -> int | None:
        """The batches in an epoch on one machine; None if the data has no length."""
        return length_of(self._data)

    def __len__(self) -> int:
        return len(self._data)  # pyrefly: ignore[bad-argument-type]

    def on_epoch_begin(self) -> None:
        """Call the script's hook, in which its data set may draw new examples."""
        if self._dataset is not None:
            self._dataset.on_epoch_begin()

    def on_epoch_end(self) -> None:
        """Call the script's hook."""
        if self._dataset is not None:
            self._dataset.on_epoch_end()

    def __getitem__(self, index: int) -> Any:
        with self._lock:
            session = self._session()
            if session is not None:
                with suppress(StopIteration, SessionClosed):
                    if session is not self._reads_for:
                        self._reads_for = session
                        self._batches = session.batches(self._data, deal=self._deal)
                    return next(self._batches)
            return next(self._spares)
