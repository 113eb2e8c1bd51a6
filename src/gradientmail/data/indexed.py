"""Feeds for data that can be read in any order."""

import itertools
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from gradientmail.data.contents import digest, field_digests, name_of_indexed, probed
from gradientmail.data.feed import Feed
from gradientmail.data.hand import Source
from gradientmail.data.order import shuffled
from gradientmail.data.positions import Positions, Reader
from gradientmail.data.samplers import Sampling, StandIn, unwrapped

ADVICE = (
    "Nodes share a data set only if it has the same examples at the same indices, and the same "
    "kind of sampler. Prepare it with one seed on all nodes. If examples still differ in details, "
    'such as paths, pass the same deal="name" everywhere'
)


class ListFeed(Feed):
    """A sequence of batches, shuffled."""

    advice = ADVICE

    def __init__(self, loader: Sequence[Any], reader: Reader, name: str) -> None:
        super().__init__(loader, reader)
        advice = "" if name else ADVICE
        name = name or name_of_indexed([field_digests(loader[i]) for i in probed(len(loader))])
        self.name = digest([name, "batches", len(loader)])
        self._positions = Positions(reader, Source(self.name, len(loader), 1, advice=advice))
        self._undo.callback(self._positions.close)

    def epoch(self) -> Iterator[Any]:
        """As many of the node's batches as the sequence has."""
        for position in itertools.islice(self._positions.upcoming(), len(self.loader)):
            self._positions.advance(1)
            yield self.loader[shuffled(position, len(self.loader))]


class SamplerFeed(Feed):
    """A PyTorch loader. A pass keeps its length, but reads the node's positions."""

    advice = ADVICE

    def __init__(
        self, loader: Any, reader: Reader, name: str, parts: tuple[Any, int, Sampling], done: int
    ) -> None:
        """``parts`` come from ``dealable``. A new cursor begins after ``done`` batches."""
        super().__init__(loader, reader)
        self._batcher, batches, self._sampling = parts
        self._per_batch = batches * self._batcher.batch_size
        """The indices that the sampler yields for one batch of the loader."""
        self._per_pass = len(self._batcher.sampler)
        if self._batcher.drop_last:
            self._per_pass -= self._per_pass % self._per_batch
        self._used = self._per_pass
        self._stand_in: StandIn | None = None

        sampling, length = self._sampling, len(self._sampling.examples)
        advice = "" if name else ADVICE
        # On all ranks: reading may draw random numbers, and equal generators must stay equal.
        name = name or _name_of(unwrapped(loader), sampling.examples)
        self.name = digest([name, sampling.order, length])
        per_batch = max(self._positions_in(self._per_batch), sampling.chunk)
        start = self._positions_in(done % max(len(loader), 1) * self._per_batch)
        self._positions = Positions(reader, Source(self.name, length, per_batch, start, advice))
        self._undo.callback(self._positions.close)
        self._undo.callback(self._withdraw)

    def epoch(self) -> Iterator[Any]:
        """As many of the node's batches as the loader has."""
        self.deal_next_pass()
        for batch in self.loader:
            self.count_batch()
            yield batch

    def deal_next_pass(self) -> None:
        """For a trainer that iterates the loader itself. It must call ``count_batch`` too."""
        self._withdraw()
        self._stand_in = StandIn(self._batcher, self._indices)

    def count_batch(self) -> None:
        """The node's next step trains on the next batch of the pass."""
        self._withdraw()
        before, self._used = self._used, min(self._used + self._per_batch, self._per_pass)
        self._positions.advance(self._positions_in(self._used) - self._positions_in(before))

    def _withdraw(self) -> None:
        if self._stand_in is not None:
            self._stand_in.withdraw()

    def _positions_in(self, indices: int) -> int:
        return indices // len(self._sampling.picks) * self._sampling.chunk

    def _indices(self) -> Iterator[int]:
        sampling, self._used = self._sampling, 0
        examples, length = sampling.examples, len(sampling.examples)
        chunks = itertools.batched(self._positions.upcoming(), sampling.chunk)
        positions = (chunk[pick] for chunk in chunks for pick in sampling.picks)
        for position in itertools.islice(positions, self._per_pass):
            yield examples[sampling.place(position, length)]


def _name_of(loader: Any, examples: Sequence[int]) -> str:
    """Read some examples. If the loader has workers, the data set may open its files only there."""
    torch = sys.modules["torch"]
    probes = torch.utils.data.DataLoader(
        loader.dataset,
        batch_sampler=[[examples[place]] for place in probed(len(examples))],
        collate_fn=_digests_of_one,
        num_workers=min(loader.num_workers, 1),
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=getattr(loader, "multiprocessing_context", None),
        generator=torch.Generator(),
    )
    return name_of_indexed(list(probes))


def _digests_of_one(batch: Any) -> list[str]:
    """``__getitems__`` may return a collated batch in place of a list."""
    return field_digests(batch[0] if isinstance(batch, list) else batch)
