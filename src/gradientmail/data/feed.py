"""The interface of a loader as one node reads it, and the loaders that are not dealt."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from random import Random
from typing import Any

from gradientmail.data import samplers
from gradientmail.data.positions import Reader
from gradientmail.data.reseeding import shift_sampler_seeds


class Feed:
    """Reads all of a loader, in an order of the node's own. Subclasses read only what is dealt."""

    name = ""
    """That of the data's cursor; empty while there is none."""
    advice = (
        "This loader is not dealt out among the nodes. Use a DataLoader with shuffle=True, or with "
        "a DistributedSampler over the node's ranks, or give each node a shard of its own"
    )
    """What to do if another node reads the same examples."""

    def __init__(self, loader: Any, reader: Reader) -> None:
        self.loader, self._reader, self._undo = loader, reader, ExitStack()
        self._random = Random(reader.seed + reader.samples_seen)
        # Another seed or epoch would move examples between the parts of the user's split.
        self._may_reorder = samplers.has_sampler(loader) and not samplers.is_split(
            loader, reader.ranks
        )
        self._passes = 0
        if self._may_reorder:
            # A node that resumes has its old seed again. Unless it also has its old position, it
            # must not repeat its first epochs.
            has_position = reader.is_trainer or samplers.has_state(loader)
            seed = reader.seed if has_position else reader.seed + reader.samples_seen
            shift_sampler_seeds(loader, seed, reader.samples_seen, self._undo)

    def epoch(self) -> Iterator[Any]:
        """One pass over the loader. The node's next step trains on each batch."""
        loader = self.loader
        if isinstance(loader, Sequence):
            return (loader[index] for index in self._random.sample(range(len(loader)), len(loader)))
        is_restored = samplers.has_state(loader) and not self._passes
        if self._may_reorder and not is_restored:
            for part in samplers.parts_of(loader):
                if hasattr(part, "set_epoch"):
                    part.set_epoch(self._passes)
        self._passes += 1
        return iter(loader)

    def close(self) -> None:
        """Give the unread positions back, and leave the loader as it was."""
        self._undo.close()
