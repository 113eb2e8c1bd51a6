"""Calls a stream's ``set_epoch``, unless that could move examples between its splits."""

import sys
from typing import Any

from gradientmail.features.sharding.parts import has_method, parts_of


def set_stream_epoch(loader: Any, epoch: int, reshuffle: bool | None) -> bool:
    """Call ``set_epoch`` as a script would, and return whether the stream received the epoch.

    With ``reshuffle=None``, it is called only where that is safe.
    """
    data = sys.modules.get("torch.utils.data")
    stream = loader
    if data is not None and isinstance(loader, data.DataLoader):
        stream = loader.dataset
        if hasattr(loader, "set_epoch"):  # a prepared loader would set an epoch of its own
            loader.set_epoch(epoch)
            return has_method(stream, "set_epoch")
    if not has_method(stream, "set_epoch"):
        return False
    if reshuffle is None:
        reshuffle = not _may_be_split(stream)
    if reshuffle:
        stream.set_epoch(epoch)
    return reshuffle


def _may_be_split(stream: object) -> bool:
    """Whether ``stream`` may have been split with ``take`` or ``skip`` after a per-epoch shuffle.

    Its interface does not reveal whether it was. If so, each epoch would split it differently.
    """
    methods = ("set_epoch", "take", "skip")
    return any(all(has_method(part, name) for name in methods) for part in parts_of(stream))
