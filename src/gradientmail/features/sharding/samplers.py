"""Finds the sampler of a PyTorch loader, and classifies it as plain or arbitrary.

A plain sampler yields each example once, in order or shuffled. Only the classes named here count as
plain. Any other may weight, group or omit examples, so it has to be run (``custom_sampler.py``).
"""

import itertools
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from gradientmail.features.sharding.order import shuffled
from gradientmail.features.sharding.parts import has_method, length_of, parts_of


def is_dataloader(loader: object) -> bool:
    """Whether ``loader`` really is a ``DataLoader``, not a wrapper that fakes ``__class__``."""
    data = sys.modules.get("torch.utils.data")
    return data is not None and issubclass(type(loader), data.DataLoader)


def indexed_loader(loader: Any) -> Any | None:
    """Return the map-style ``DataLoader`` that ``loader`` is or wraps, as a progress bar does.

    Returns None for a stream, and for a loader whose length differs from its sampler's.
    """
    inner = _wrapped_loader(loader, depth=3)
    if inner is None or isinstance(inner.dataset, sys.modules["torch.utils.data"].IterableDataset):
        return None
    if inner is not loader and not has_method(loader, "__len__"):
        return None
    if type(loader) is sys.modules["torch.utils.data"].DataLoader:
        return inner
    return inner if length_of(loader) == length_of(index_sampler(inner)) else None


def _wrapped_loader(loader: object, depth: int) -> Any | None:
    if is_dataloader(loader):
        return loader
    if not depth or not isinstance(loader, Iterable):
        return None
    members = getattr(loader, "__dict__", {}).values()
    found = (_wrapped_loader(member, depth - 1) for member in members)
    inside = {id(inner): inner for inner in found if inner is not None}
    return inside.popitem()[1] if len(inside) == 1 else None


def sampler_attribute(loader: Any) -> str:
    """The attribute of a ``DataLoader`` whose items each become one batch."""
    return "sampler" if loader.batch_sampler is None else "batch_sampler"


def index_sampler(loader: Any) -> Any:
    """The sampler of a ``DataLoader`` whose items each become one batch."""
    return getattr(loader, sampler_attribute(loader))


def is_sequential(loader: Any) -> bool:
    """Whether a ``DataLoader`` over indexed data takes its examples in their own order."""
    parts = parts_of(index_sampler(loader), without=loader.dataset)
    return any(class_of(part) == "torch.SequentialSampler" for part in parts)


def has_state(loader: object) -> bool:
    """Whether the loader saves and restores its own position."""
    return has_method(loader, "state_dict")


def set_epoch(sampler: object, dataset: object, epoch: int) -> None:
    """Call ``set_epoch`` on a sampler and on those inside it, but not on their data."""
    parts = parts_of(sampler, without=dataset)
    for part in reversed(parts):  # an outer sampler may give those inside it another epoch
        if has_method(part, "__iter__") and has_method(part, "set_epoch"):
            part.set_epoch(epoch)


def class_of(sampler: object) -> str:
    """Return ``package.Class`` for the class that defines the sampler's ``__iter__``."""
    owner = next((base for base in type(sampler).__mro__ if "__iter__" in vars(base)), object)
    return f"{owner.__module__.partition('.')[0]}.{owner.__name__}"


@dataclass(frozen=True, slots=True)
class Batching:
    """How PyTorch's ``BatchSampler``, and Accelerate around it, batch a sampler's indices."""

    sampler: Any
    size: int
    """The number of indices that the sampler yields for one batch of the loader."""
    drop_last: bool
    shares: int = 1
    share: int = 0
    """Accelerate splits those indices into ``shares`` parts; this is the index of this rank's."""

    def own(self, indices: list[int]) -> list[int]:
        """Return this rank's part of a batch. A short batch is padded by repeating its start."""
        if self.shares == 1:
            return indices
        size = self.size // self.shares
        start = self.share * size
        return list(itertools.islice(itertools.cycle(indices), start, start + size))


def batching_of(batcher: Any, ranks: int) -> Batching | None:
    """Describe ``batcher``; None if it does more than batch indices and split them among ranks."""
    shard = None
    if class_of(batcher) == "accelerate.BatchSamplerShard" and batcher.num_processes <= ranks:
        shard = batcher
        batcher = shard.batch_sampler
    if class_of(batcher) != "torch.BatchSampler" or not length_of(batcher):
        return None
    sampler = batcher.sampler
    if shard is not None:
        shares = shard.num_processes
        size = batcher.batch_size if shard.split_batches else batcher.batch_size * shares
        return Batching(sampler, size, batcher.drop_last, shares, shard.process_index)
    # Without a distributed sampler, ranks may differ only by their seeds, which must be preserved.
    if ranks > 1 and class_of(sampler) != "torch.DistributedSampler":
        return None
    return Batching(sampler, batcher.batch_size, batcher.drop_last)


@dataclass(frozen=True, slots=True)
class Sampling:
    """How positions in the shared data order map to the indices that one rank's sampler yields."""

    order: str
    """Nodes share a cursor only if they agree on this."""
    examples: Sequence[int]
    """The indices that the loader holds."""
    place: Callable[[int, int], int]
    """Maps a position and the number of examples to an index into ``examples``."""
    chunk: int = 1
    picks: Sequence[int] = (0,)
    """The offsets that the sampler yields from every ``chunk`` consecutive positions."""

    def positions_in(self, indices: int) -> int:
        """Return the number of positions that the sampler consumes to yield ``indices`` indices."""
        return indices // len(self.picks) * self.chunk


def sampling_of(sampler: Any, ranks: int) -> Sampling | None:
    """Describe a plain sampler; return None for any other."""
    match class_of(sampler):
        case "torch.SequentialSampler":
            return plain_sampling(range(len(sampler)), shuffle=False)
        case "torch.RandomSampler" | "accelerate.SeedableRandomSampler" if not sampler.replacement:
            return plain_sampling(range(len(sampler.data_source)), shuffle=True)
        case "torch.SubsetRandomSampler":
            return plain_sampling(sampler.indices, shuffle=True)
        case "torch.DistributedSampler" if sampler.num_replicas > ranks:  # this node's shard
            return plain_sampling(list(sampler), shuffle=sampler.shuffle)
        case "torch.DistributedSampler":
            examples = range(len(sampler.dataset))
            replicas = sampler.num_replicas
            return plain_sampling(examples, replicas, [sampler.rank], shuffle=sampler.shuffle)
        case _:
            return None


def plain_sampling(
    examples: Sequence[int], chunk: int = 1, picks: Sequence[int] = (0,), *, shuffle: bool
) -> Sampling:
    """Return the sampling that yields each of ``examples`` once per pass."""
    if shuffle:
        return Sampling("shuffled", examples, shuffled, chunk, picks)
    return Sampling("sequential", examples, lambda position, size: position % size, chunk, picks)


def seed_attribute(sampler: object) -> str | None:
    """Return the name of the seed attribute of a per-epoch shuffling sampler; None for others."""
    if isinstance(sampler, sys.modules["torch.utils.data"].DistributedSampler):
        return "seed"
    return "initial_seed" if class_of(sampler) == "accelerate.SeedableRandomSampler" else None
