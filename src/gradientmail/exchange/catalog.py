"""The run's catalog, which lists each dataset that nodes have read and the cursor that shards it.

Entries are numbered, and each is created once. So of two nodes that bring the same data at the same
time, one names the cursor and the other finds that name. An entry holds hashes, never examples.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

from gradientmail.errors import ProtocolError
from gradientmail.exchange import layout
from gradientmail.exchange.fields import (
    annotated,
    any_text,
    boolean,
    canonical,
    integer,
    parse,
    sequence,
    text,
)
from gradientmail.exchange.records import ROUND_LIMIT
from gradientmail.mailbox.base import Mailbox, get_at_most

SLOTS = 64
"""A run keeps this many entries. Further data is shared only if it looks exactly the same."""

_Text = Annotated[str, any_text]
_Count = Annotated[int, integer()]


@dataclass(frozen=True, slots=True)
class FieldDigest:
    """Hashes of one field, such as the image or the label, in a few examples of a dataset."""

    name: _Text
    kind: _Text
    """``text``, ``integers`` or ``floats``."""
    size: _Count
    """The bytes of its values when compressed; 0 if it is the same in all examples."""
    hashes: Annotated[tuple[int, ...], sequence(integer())]
    """One for each probed example."""


@dataclass(frozen=True, slots=True)
class DataDescription:
    """A fingerprint of a loader's dataset and order, by which nodes recognize the same data."""

    order: _Text
    """How positions become batches. Nodes share a cursor only if they agree on this."""
    length: _Count
    """The number of examples; 0 for a stream."""
    fields: Annotated[tuple[FieldDigest, ...], sequence(annotated(FieldDigest))]
    name: _Text = ""
    """The user's argument ``deal``, if that is a name."""
    batch_size: Annotated[int, integer(1)] = 1
    """The positions in a batch of all ranks, where the order depends on that."""
    ranks: _Count = 1
    draws: _Text = ""
    """A digest of the first indices of a sampler that is run, at this batch size and ranks."""
    distinct_draws: _Text = ""
    """If that sampler repeats each list, the ``draws`` that it would have without the repeats."""
    uncollated: Annotated[tuple[FieldDigest, ...], sequence(annotated(FieldDigest))] = ()
    """If ``fields`` are those of a stream's first batch: those of the examples in it."""


def _is_cursor_name(name: str) -> bool:
    return layout.parse_cursor_key(layout.cursor_key(name, 0)) is not None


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


@dataclass(frozen=True, slots=True)
class StreamSample:
    """A fingerprint of one batch from the middle of a streaming dataset, as one node read it.

    Other nodes compare their batch with it, to detect streams that only begin alike.
    """

    learner: _Text
    data: Annotated[DataDescription, annotated(DataDescription)]


_read = annotated(CatalogEntry)
_read_sample = annotated(StreamSample)


async def first_sample(mailbox: Mailbox, place: str, own: StreamSample) -> StreamSample:
    """The sample that was stored first for ``place``. That is ``own`` if it is gone or damaged."""
    key = layout.sample_key(place)
    if not await mailbox.put_if_absent(key, canonical(own)):
        with suppress(ProtocolError):
            if data := await get_at_most(mailbox, key, ROUND_LIMIT):
                return _read_sample(parse(data, key, ROUND_LIMIT), key)
    return own


class Catalog:
    """Reads and extends the run's list of datasets, which nodes use to find their data's cursor.

    It reads each entry once, and ignores damaged ones. Call ``read`` before each ``append``.
    """

    def __init__(self, mailbox: Mailbox) -> None:
        self._mailbox = mailbox
        self._keys = [layout.catalog_key(slot) for slot in range(SLOTS)]
        self._entries: dict[str, CatalogEntry | None] = {}

    async def read(self) -> list[CatalogEntry]:
        """All entries, oldest first."""
        stored = set(await self._mailbox.list(layout.CATALOG))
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
