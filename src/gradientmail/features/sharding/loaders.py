"""Chooses the kind of ``LoaderShard`` for a loader, and reads it until the run ends."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from gradientmail.features.sharding import samplers
from gradientmail.features.sharding.indexed import ListShard, SamplerShard
from gradientmail.features.sharding.loader_shard import LoaderShard, ShardOptions, WholeLoader
from gradientmail.features.sharding.reader import Reader
from gradientmail.features.sharding.streams import StreamShard

_EMPTY = "has no batches: check its data, and its batch size if it drops a short last batch"
_USED_UP = (
    "is used up before the run ends. Pass an iterable that can be restarted, such as a "
    "DataLoader, a list, or an object whose __iter__ is a generator"
)


def checked_deal(deal: object) -> bool | str:
    """Return the user's argument ``deal``, or raise ``ValueError``."""
    if isinstance(deal, bool) or (isinstance(deal, str) and deal):
        return deal
    raise ValueError(f"deal must be True, False or a name for the data, not {deal!r}")


def shard_for(loader: Any, reader: Reader, options: ShardOptions) -> LoaderShard:
    """Return the ``LoaderShard`` that suits this kind of loader."""
    if isinstance(loader, Sequence):
        return ListShard(loader, reader, options)
    if not options.deal:
        return WholeLoader(loader, reader, options)
    inner = samplers.indexed_loader(loader)
    if inner is None:
        return StreamShard(loader, reader, options)
    if samplers.has_state(inner):  # its checkpoint says where it goes on
        return WholeLoader(loader, reader, options)
    return SamplerShard(loader, reader, options)


def until_stopping(loader_shard: LoaderShard, is_stopping: Callable[[], bool]) -> Iterator[Any]:
    """Yield the shard's batches, epoch after epoch. Raises ``ValueError`` on an empty epoch."""
    reason = _USED_UP if isinstance(loader_shard.loader, Iterator) else _EMPTY
    while not is_stopping():
        is_empty = True
        for batch in loader_shard.epoch():
            yield batch
            is_empty = False
            reason = _USED_UP
            if is_stopping():
                return
        if isinstance(loader_shard, StreamShard) and loader_shard.has_ended:
            return
        if is_empty and not is_stopping():
            raise ValueError(f"the loader, a {type(loader_shard.loader).__name__}, {reason}")
