"""Shards the data of a Lightning trainer, which iterates over its loaders itself."""

import itertools
import math
import operator
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from gradientmail.features.sharding.loader_shard import LoaderShard, ShardOptions
from gradientmail.features.sharding.parts import length_of
from gradientmail.features.sharding.samplers import has_state, indexed_loader
from gradientmail.features.sharding.streams import StreamShard
from gradientmail.integrations.lightning_trainer import internals
from gradientmail.session.loader_readers import open_shard
from gradientmail.session.session import Session, worker_of


class Stream:
    """Wraps an iterable loader, so that a node reads only its shard once it has joined."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        self.loader_shard: StreamShard | None = None
        self.is_held_back = False
        """Whether the next iterator is a dummy, for the trainer's prefetch before joining."""

    def __iter__(self) -> Iterator[Any]:
        # do not touch the loader yet; its iterator is recreated after joining
        if self.is_held_back:
            self.is_held_back = False
            return iter([None])
        if self.loader_shard is None:
            return iter(self.loader)
        if length := operator.length_hint(self):  # the trainer expects this many batches per epoch
            return itertools.islice(self.loader_shard.uncounted_batches(), length)
        return self.loader_shard.uncounted_epoch()

    def __len__(self) -> int:
        return len(self.loader)

    def __getattr__(self, name: str) -> Any:
        """Forward to the loader, because a script may use this as ``trainer.train_dataloader``."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.loader, name)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the wrapped loader, and not its ``LoaderShard``.

        A spawned ``DataLoader`` worker pickles this object if its data set refers to the trainer.
        """
        return type(self), (self.loader,)


class _StatefulStream(Stream):
    """A ``Stream`` with ``state_dict`` methods, which the trainer looks up on the class."""

    def state_dict(self) -> Any:
        return self.loader.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self.loader.load_state_dict(state)


class WrappingStreams:
    """Replaces the strategy's ``process_dataloader`` hook, to wrap iterable training loaders."""

    def __init__(self, trainer: Any, callback: object) -> None:
        self._trainer = trainer
        self._callback = callback
        self.holds_back = True
        """Whether the node has yet to join."""
        self._process: Callable[[Any], Any] = trainer.strategy.process_dataloader
        self._own_attribute = vars(trainer.strategy).get("process_dataloader")
        trainer.strategy.process_dataloader = self

    def __call__(self, loader: Any) -> Any:
        """Wrap ``loader`` if it is a training stream, unless a tuner runs without the callback."""
        loader = self._process(loader)
        if not (self._trainer.training and self._callback in self._trainer.callbacks):
            return loader
        if _is_bare(loader) and not isinstance(loader, Sequence):
            loader = _StatefulStream(loader) if has_state(loader) else Stream(loader)
        if isinstance(loader, Stream):
            loader.is_held_back = self.holds_back
        return loader

    def withdraw(self) -> None:
        """Restore the strategy's original hook."""
        attributes = vars(self._trainer.strategy)
        if attributes.get("process_dataloader") is self:
            del attributes["process_dataloader"]
            if self._own_attribute is not None:
                attributes["process_dataloader"] = self._own_attribute


def _is_bare(loader: object) -> bool:
    """Whether this is a stream that is not wrapped."""
    return not isinstance(loader, Stream) and indexed_loader(loader) is None


def _has_streams(trainer: Any) -> bool:
    return any(isinstance(loader, Stream) for loader in internals.train_loaders(trainer))


def _unwrapped(loaders: list[Any]) -> list[Any]:
    return [loader.loader if isinstance(loader, Stream) else loader for loader in loaders]


def _keep_places(trainer: Any) -> None:
    """Make resumed stateful loaders keep their position when their iterators are recreated."""
    for loader in internals.train_loaders(trainer):
        if trainer.global_step and has_state(loader) and not isinstance(loader, Stream):
            loader.load_state_dict(loader.state_dict())


def release_streams(trainer: Any) -> None:
    """Unwrap the trainer's streams, for a run that does not shard its data."""
    if _has_streams(trainer):
        own = _unwrapped(internals.train_loaders(trainer))
        _keep_places(trainer)
        internals.set_train_loaders(trainer, own, shown=own)
        internals.restart_loaders(trainer)


class Loaders:
    """Shards the training loaders of one Lightning ``fit``, with a ``LoaderShard`` for each."""

    def __init__(
        self, trainer: Any, session: Session, deal: bool | str, whole_epochs: Callable[[int], int]
    ) -> None:
        """``whole_epochs`` is that of the ``TrainerSession``."""
        self._whole_epochs = whole_epochs
        self._trainer = trainer
        self._worker = worker_of(session)
        self._deal = deal
        self._loaders: list[Any] = []
        self.loader_shards: list[LoaderShard] = []
        self._has_begun = False
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """Shard the next pass of each loader, reopening the shards if the loaders have changed."""
        loaders = internals.train_loaders(self._trainer)
        if list(map(id, loaders)) != list(map(id, self._loaders)):
            self.close()
            self._loaders = list(loaders)
            # A hook that iterates the script's loader must take none of the node's batches.
            internals.set_train_loaders(self._trainer, loaders, shown=_unwrapped(loaders))
            restarts = self._must_restart()
            if restarts:
                internals.stop_workers(self._trainer)
            self.loader_shards = [
                self._open(loader, number) for number, loader in enumerate(loaders)
            ]
            if restarts:
                self._deal_next_pass()
                _keep_places(self._trainer)
                internals.restart_loaders(self._trainer)
        self._deal_next_pass()

    def _must_restart(self) -> bool:
        """Whether to restart the loaders, to discard the batches prefetched before joining.

        Loaders that could lose a batch or their position are not restarted, unless a stream was
        held back.
        """
        is_restored = self._trainer.global_step and any(map(has_state, self._loaders))
        is_spared = is_restored or any(map(_is_bare, self._loaders))
        return not self._has_begun and (_has_streams(self._trainer) or not is_spared)

    def _deal_next_pass(self) -> None:
        for loader_shard in self.loader_shards:
            loader_shard.deal_next_pass()

    def _open(self, loader: Any, number: int) -> LoaderShard:
        deal = self._deal
        if _is_bare(loader):
            deal = False
        elif number and isinstance(deal, str):
            deal = f"{deal} {number}"
        batches = self._trainer.num_training_batches
        limit = batches if batches < (length_of(loader) or math.inf) else None
        is_whole = len(self._loaders) == 1 and batches == length_of(loader)
        epochs = self._whole_epochs(batches) if is_whole else 0
        # Lightning gives a stream no epoch.
        options = ShardOptions(deal=deal, reshuffle=False, limit=limit, epochs=epochs)
        inner = loader.loader if isinstance(loader, Stream) else loader
        loader_shard = open_shard(self._worker, inner, options, accumulation=1)
        if isinstance(loader, Stream) and isinstance(loader_shard, StreamShard):
            loader.loader_shard = loader_shard
        return loader_shard

    def count_batch(self) -> None:
        """Record that the node's next step trains on one more batch of each loader."""
        self._has_begun = True
        for loader_shard in self.loader_shards:
            loader_shard.count_batch()

    def close(self) -> None:
        """Close the loader shards, and restore the loaders."""
        for loader, loader_shard in zip(self._loaders, self.loader_shards, strict=True):
            loader_shard.close()
            if isinstance(loader, Stream):
                loader.loader_shard = None
