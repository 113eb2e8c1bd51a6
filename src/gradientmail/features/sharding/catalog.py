"""The run's catalog, which lists each dataset that nodes have read and the cursor that shards it.

Entries are numbered, and each is created once. So of two nodes that bring the same data at the same
time, one names the cursor and the other finds that name. An entry identifies no example.
"""

import asyncio
from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.fields import (
    annotated,
    any_text,
    boolean,
    canonical,
    integer,
    pair,
    parse,
    sequence,
    text,
)
from gradientmail.core.exchange.records import ROUND_LIMIT
from gradientmail.errors import ProtocolError
from gradientmail.features.sharding.keys import CATALOG, catalog_key, cursor_key, parse_cursor_key
from gradientmail.mailbox.base import Mailbox, get_at_most

SLOTS = 64
"""A run keeps this many entries. Further data is shared only if it looks exactly the same."""

_Text = Annotated[str, any_text]
_Count = Annotated[int, integer()]


@dataclass(frozen=True, slots=True)
class Sketch:
    """A few bits that sum up one field, such as the image or the label, over many examples."""

    field: _Text
    kind: _Text
    """What is compared. ``features/sharding/sketches.py`` lists the kinds."""
    bits: _Text
    """The digits 0 and 1."""
    is_fixed: Annotated[bool, boolean] = False
    """In a job's description: whether the field holds inputs or targets that no seed changes."""
    scale: Annotated[int | None, integer(-1100, 1000)] = None
    """In a job's description: the power of two that is nearest to the spread of its numbers."""


@dataclass(frozen=True, slots=True)
class FieldDigest:
    """Hashes of one field in a few examples. Only ``upgrade/examples.py`` reads them."""

    name: _Text
    kind: _Text
    size: _Count
    """The bytes of its values when compressed; 0 if it is the same in all examples."""
    hashes: Annotated[tuple[int, ...], sequence(integer())]
    """One for each probed example."""


_hashes = sequence(annotated(FieldDigest))


@dataclass(frozen=True, slots=True)
class DataDescription:
    """A fingerprint of a loader's dataset and order, by which nodes recognize the same data."""

    order: _Text
    """How positions become batches. Nodes share a cursor only if they agree on this."""
    length: _Count
    """The number of examples; 0 for a stream."""
    sketches: Annotated[tuple[Sketch, ...], sequence(annotated(Sketch))] = ()
    """Empty if the data has a name."""
    name: _Text = ""
    """The user's argument ``deal``, if that is a name."""
    batch_size: Annotated[int, integer(1)] = 1
    """The positions in a batch of all ranks, where the order depends on that."""
    ranks: _Count = 1
    draws: _Text = ""
    """A digest of the first indices of a sampler that is run, at this batch size and ranks."""
    distinct_draws: _Text = ""
    """If that sampler repeats each list, the ``draws`` that it would have without the repeats."""
    indices: Annotated[tuple[tuple[int, int], ...], sequence(pair(integer(), integer()))] = ()
    """If that sampler's batches have one size: some positions, each with a hash of its index."""
    batches: _Count = 0
    """The batches in a pass of a stream or of such a sampler, without repeats; 0 if unknown."""
    rows: _Count = 0
    """The examples in one of their first batches, on one rank."""
    fields: Annotated[tuple[FieldDigest, ...], _hashes] = ()
    """In an older record, what stands in the place of ``sketches``."""

    def __post_init__(self) -> None:
        """Drop what describes the content of named data, which is recognized by its name."""
        if self.name:
            object.__setattr__(self, "sketches", ())
            object.__setattr__(self, "fields", ())

    @property
    def is_stream(self) -> bool:
        """Whether the data can be read only from its start."""
        return self.order.startswith("stream")

    @property
    def pass_positions(self) -> int:
        """The positions in one pass; 0 if that is unknown."""
        return self.batches * self.batch_size if self.is_stream or self.draws else self.length


def _is_cursor_name(name: str) -> bool:
    return parse_cursor_key(cursor_key(name, 0)) is not None


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    """One dataset in the catalog, with its cursor and the node (``learner``) that read it first."""

    learner: _Text
    data: Annotated[DataDescription, annotated(DataDescription)]
    cursor: Annotated[str, text(_is_cursor_name, "32 hexadecimal digits")]
    inherited: Annotated[bool, boolean] = False
    """Whether the cursor is older than the catalog: see ``upgrade/cursors.py``."""
    from_parent: Annotated[bool, boolean] = False
    """Whether a fork has copied the entry. It may well go on with other data."""
    known: _Count = 0
    """The number of leading examples that the parent run had. The others are read first."""
    epoch: Annotated[int | None, integer()] = None
    """The epoch that the loader was made for, if each epoch may have other data."""
    replaces: _Text = ""
    """The cursor of the data whose place this data has taken, if it could not share that cursor."""
    resumes_at: Annotated[int | None, integer()] = None
    """The position at which its own cursor then begins."""
    own_seeds: Annotated[bool, boolean] = False
    """Whether a stream gets other seeds than the rest. It may be another node's stream with noise
    that no seed fixes, and would then repeat that node's examples."""


_read = annotated(CatalogEntry)


class Catalog:
    """Reads and extends the run's list of datasets, which nodes use to find their data's cursor.

    It reads each entry once, and ignores damaged ones. Call ``read`` before each ``append``.
    """

    def __init__(self, mailbox: Mailbox) -> None:
        self._mailbox = mailbox
        self._keys = [catalog_key(slot) for slot in range(SLOTS)]
        self._entries: dict[str, CatalogEntry | None] = {}

    async def read(self) -> list[CatalogEntry]:
        """All entries, oldest first."""
        stored = set(await self._mailbox.list(CATALOG))
        new = [key for key in self._keys if key in stored and key not in self._entries]
        await asyncio.gather(*map(self._fetch, new))
        return list(filter(None, map(self._entries.get, self._keys)))

    async def append(self, entry: CatalogEntry) -> bool:
        """Store ``entry``, unless the catalog is full. False if another node was quicker."""
        free = [key for key in self._keys if key not in self._entries]
        if not free:
            return True
        if await self._mailbox.put_if_absent(free[0], canonical(entry)):
            self._entries[free[0]] = entry
            return True
        await self._fetch(free[0])
        return False

    async def _fetch(self, key: str) -> None:
        try:
            data = await get_at_most(self._mailbox, key, ROUND_LIMIT)
            self._entries[key] = None if data is None else _read(parse(data, key, ROUND_LIMIT), key)
        except ProtocolError:
            self._entries[key] = None
