"""Finds out whether the sampler of a PyTorch loader can be dealt, and what it would have done.

Only the samplers named here are replaced. Any other may weigh or leave out examples.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

from gradientmail.data.order import shuffled

LENGTH_GROUP = 1024
"""Where a sampler groups by length, so many consecutive examples are sorted."""


@dataclass(frozen=True, slots=True)
class Sampling:
    """How positions become the indices that one rank's sampler yields."""

    order: str
    """Nodes share a cursor only if they agree on this."""
    examples: Sequence[int]
    """The indices that the loader holds."""
    place: Callable[[int, int], int]
    """Gets a position and the number of examples, and returns a place in ``examples``."""
    chunk: int = 1
    picks: Sequence[int] = (0,)
    """Of each ``chunk`` positions, the sampler yields these."""


def parts_of(loader: object) -> list[Any]:
    """The loader and the samplers inside it, each once."""
    found, waiting = dict[int, object](), [loader]
    while waiting:
        if (part := waiting.pop()) is not None and id(part) not in found:
            found[id(part)] = part
            waiting += (getattr(part, name, None) for name in ("sampler", "batch_sampler"))
    return list(found.values())


def has_sampler(loader: object) -> bool:
    """Whether this is a ``DataLoader`` over indexed data, or has the attributes of one."""
    data = sys.modules.get("torch.utils.data")
    if data is None or not hasattr(loader, "batch_sampler"):
        return False
    return not isinstance(getattr(loader, "dataset", None), data.IterableDataset | None)


def unwrapped(loader: Any) -> Any:
    """The ``DataLoader`` inside a wrapper of the same length, such as a progress bar."""
    attributes = getattr(loader, "__dict__", {}).items()
    inside = [one for name, one in attributes if not name.startswith("_") and has_sampler(one)]
    with suppress(TypeError):  # it has no length
        if len(inside) == 1 and not has_sampler(loader) and len(loader) == len(inside[0]):
            return inside[0]
    return loader


def has_state(loader: object) -> bool:
    """Whether the loader can be restored. A wrapper may name the class of the loader inside."""
    return hasattr(loader.__class__, "state_dict")


def is_split(loader: object, ranks: int) -> bool:
    """Whether a sampler divides the data among more processes than this node has."""
    names = "num_replicas", "num_processes"
    return any((getattr(one, name, 0) or 0) > ranks for one in parts_of(loader) for name in names)


def dealable(loader: Any, ranks: int) -> tuple[Any, int, Sampling] | None:
    """The ``BatchSampler``, how many of its batches make one of the node, and its sampling."""
    batcher = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    batches, is_divided = 1, ranks == 1
    if _kind(batcher) == "accelerate.BatchSamplerShard" and not is_split(loader, ranks):
        batches, is_divided = 1 if batcher.split_batches else batcher.num_processes, True
        batcher = batcher.batch_sampler
    if _kind(batcher) != "torch.BatchSampler" or has_state(loader) or not len(batcher):
        return None
    if _kind(batcher.sampler) == "torch.DistributedSampler":
        return batcher, batches, _distributed(batcher.sampler, ranks)
    # Ranks that nothing divides may differ by their seeds alone, and must go on differing.
    sampling = _sampling(batcher.sampler) if is_divided else None
    return None if sampling is None else (batcher, batches, sampling)


def _kind(sampler: object) -> str:
    """The package and the class whose ``__iter__`` a sampler has."""
    owner = next((one for one in type(sampler).__mro__ if "__iter__" in vars(one)), object)
    return f"{owner.__module__.partition('.')[0]}.{owner.__name__}"


def _sampling(sampler: Any) -> Sampling | None:
    match _kind(sampler):
        case "torch.SequentialSampler":
            return _plain(range(len(sampler)), shuffle=False)
        case "torch.RandomSampler" | "accelerate.SeedableRandomSampler" if not sampler.replacement:
            return _plain(range(len(sampler.data_source)), shuffle=True)
        case "torch.SubsetRandomSampler":
            return _plain(sampler.indices, shuffle=True)
        case "transformers.LengthGroupedSampler":
            return Sampling("by length", range(len(sampler)), _by_length(sampler.lengths))
        case "trl.RepeatSampler":
            size, shuffle = sampler.batch_size, getattr(sampler, "shuffle", True)
            picks = sorted([*range(size)] * sampler.mini_repeat_count) * sampler.repeat_count
            return _plain(range(sampler.num_samples), size, picks, shuffle=shuffle)
        case _:
            return None


def _distributed(sampler: Any, ranks: int) -> Sampling:
    if sampler.num_replicas > ranks:  # the user's shard for this node
        return _plain(list(sampler), shuffle=sampler.shuffle)
    examples = range(len(sampler.dataset))
    return _plain(examples, sampler.num_replicas, [sampler.rank], shuffle=sampler.shuffle)


def _plain(
    examples: Sequence[int], chunk: int = 1, picks: Sequence[int] = (0,), *, shuffle: bool
) -> Sampling:
    if shuffle:
        return Sampling("shuffled", examples, shuffled, chunk, picks)
    return Sampling("sequential", examples, lambda position, size: position % size, chunk, picks)


def _by_length(lengths: Sequence[int]) -> Callable[[int, int], int]:
    """The shuffled order, with the longest first in each group. An epoch has four at least."""

    @lru_cache(maxsize=2)
    def group(first: int, size: int) -> list[int]:
        indices = map(partial(shuffled, length=len(lengths)), range(first, first + size))
        return sorted(indices, key=lambda index: -lengths[index])

    def place(position: int, length: int) -> int:
        size = max(min(LENGTH_GROUP, length // 4), 1)
        number, offset = divmod(position % length, size)
        return group(position - offset, min(size, length - number * size))[offset]

    return place


class StandIn:
    """Takes a sampler's place until the loader has begun its pass. Then the sampler is back."""

    def __init__(self, batcher: Any, indices: Callable[[], Iterator[int]]) -> None:
        self._batcher, self._sampler, self._indices = batcher, batcher.sampler, indices
        batcher.sampler = self

    def withdraw(self) -> None:
        """Put the sampler back."""
        if self._batcher.sampler is self:
            self._batcher.sampler = self._sampler

    def __iter__(self) -> Iterator[int]:
        self.withdraw()
        yield from self._indices()

    def __len__(self) -> int:
        return len(self._sampler)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """A spawned worker gets the loader too, if its data set refers to the trainer."""
        return next, (iter([self._sampler]),)
