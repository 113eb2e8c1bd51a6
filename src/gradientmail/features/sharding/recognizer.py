"""Looks up the cursor of a node's data in the run's catalog, or adds the data to the catalog."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from gradientmail.core.exchange.fields import canonical
from gradientmail.core.syncer.syncer import Syncer
from gradientmail.events import JobCaution
from gradientmail.events.reporting import inform
from gradientmail.events.spelling import as_user_writes
from gradientmail.features.job.run_end import ending_of
from gradientmail.features.queues.keys import QUEUE_OPEN
from gradientmail.features.sharding import catalog_match
from gradientmail.features.sharding.catalog import (
    Catalog,
    CatalogEntry,
    DataDescription,
    FieldDigest,
)
from gradientmail.features.sharding.contents import digest
from gradientmail.features.sharding.cursors import Chain, Cursor
from gradientmail.features.sharding.keys import cursor_prefix
from gradientmail.features.sharding.refusals import refusal
from gradientmail.mailbox.base import Mailbox
from gradientmail.utils.spans import Span, size_of

NOT_SHARDED = "this node's batches are not those that {other} has read, so it reads all of its own"
NOT_SHARDED_ADVICE = (
    "If the nodes should split the same data, seed it alike on all of them. If each has a shard of "
    'its own, give that a name: deal="name". If the batches are random, pass deal=False'
)


class CursorQuery(NamedTuple):
    """A request for the cursor of a loader's data."""

    data: DataDescription
    former_name: Callable[[], str] = str
    """Computes the name that the data's cursor would have if the catalog lacked it, if any."""
    former_hashes: Callable[[], tuple[FieldDigest, ...] | None] = tuple
    """Computes the ``fields`` that an older entry of this data would have."""
    known: int = 0
    """As in ``CatalogEntry``."""
    is_too_late: bool = False
    """Whether the run was finished before the loop began. Its catalog then stays as it is."""
    epoch: int | None = None
    """As in ``CatalogEntry``."""
    is_first_step: bool = False
    """Whether the node has yet to make a step. Only then can it be refused, or change the data."""
    may_be_shard: bool = False
    """Whether the sampler picks the examples, so that those of other nodes may be different."""

    @property
    def stored(self) -> DataDescription:
        """The description for the catalog."""
        return replace(self.data, fields=())

    @property
    def new_name(self) -> str:
        """The name for a new cursor."""
        return digest(canonical(self.stored))


class FoundCursor(NamedTuple):
    """The result of a ``CursorQuery``: the cursor that shards a loader's data."""

    name: str
    batch_size: int
    """The batch size of the node that created the cursor."""
    is_inherited: bool = False
    """As in ``CatalogEntry``."""
    numbers_alike: bool = True
    """Whether this node numbers the batches in the same way as the cursor's creator."""
    last_pass: tuple[int, Span] | None = None
    """This field and those below are as in ``Cursor``."""
    equal_passes: bool = False
    apart: Sequence[tuple[int, int]] = ()
    known: int = 0
    """As in ``CatalogEntry``."""
    pass_positions: int = 0
    """The positions in a pass of the cursor's creator; 0 if that is unknown."""
    own_seeds: bool = False
    """As in ``CatalogEntry``."""
    refusal: str = ""
    """Why the node must not read this data, if so."""


class Recognizer:
    """Looks up a loader's data in the run's catalog, to find the cursor that shards it.

    It adds new data to the catalog. Used on the background thread.
    """

    def __init__(self, syncer: Syncer, *, changes_data: bool) -> None:
        """If the node ``changes_data``, data that is new to the run takes the place of the old."""
        self._context = syncer.context
        self._mailbox = syncer.exchange.mailbox
        self._learner = syncer.context.learner
        self._changes_data = changes_data
        self._catalog = Catalog(self._mailbox)
        self._own_cursors = set[str]()
        self._has_told = False
        self.resumes_at: dict[str, int] = {}
        """The first position of each cursor that was found, and whose data has replaced other."""

    async def entries(self) -> list[CatalogEntry]:
        """Return the catalog's entries, oldest first."""
        return await self._catalog.read()

    async def find(
        self, query: CursorQuery, former_name: str, chain_of: Callable[[str], Chain]
    ) -> FoundCursor:
        """Find or name the cursor."""
        ours = query.stored
        while True:
            entries = await self._catalog.read()
            stored = next((entry for entry in entries if entry.data == ours), None)
            entry = stored or await self._entry_of_known_data(query, former_name, entries)
            if query.is_too_late:
                return FoundCursor(entry.cursor if entry else query.new_name, ours.batch_size)
            if entry is None and query.is_first_step:
                rivals = await self._rivals(ours, entries)
                entry = self._entry_beside(query, rivals)
                if entry is None and (reason := self._refusal(query, rivals)):
                    return FoundCursor("", ours.batch_size, refusal=reason)
            if entry is None:
                is_apart = await self._note_new_data(query, entries)
                entry = CatalogEntry(
                    self._learner,
                    ours,
                    query.new_name,
                    known=query.known,
                    epoch=query.epoch,
                    own_seeds=is_apart and ours.is_stream,
                )
            if stored or await self._catalog.append(entry):
                break
        self._own_cursors.add(entry.cursor)
        first = next((other for other in entries if other.cursor == entry.cursor), entry)
        if first.resumes_at is not None:
            self.resumes_at[entry.cursor] = first.resumes_at
        newest = await chain_of(entry.cursor).newest(lambda _: None)  # the first claim reports it
        cursor = newest or Cursor(end=0)
        return FoundCursor(
            name=entry.cursor,
            batch_size=first.data.batch_size,
            is_inherited=entry.inherited,
            numbers_alike=(first.data.batch_size, first.data.draws)
            == (ours.batch_size, ours.draws),
            last_pass=cursor.last_pass,
            equal_passes=cursor.equal_passes,
            apart=cursor.apart,
            known=first.known,
            pass_positions=first.data.pass_positions,
            own_seeds=first.own_seeds,
        )

    async def _entry_of_known_data(
        self, query: CursorQuery, former_name: str, entries: Sequence[CatalogEntry]
    ) -> CatalogEntry | None:
        """Return a new entry with the cursor that already shards this data, if there is one."""
        if partner := catalog_match.partner_of(query.data, entries):
            return CatalogEntry(self._learner, query.stored, partner.cursor, partner.inherited)
        may_inherit = former_name and all(entry.cursor != former_name for entry in entries)
        if may_inherit and await self._mailbox.list(cursor_prefix(former_name)):
            return CatalogEntry(self._learner, query.stored, former_name, inherited=True)
        return None

    async def _rivals(
        self, data: DataDescription, entries: Sequence[CatalogEntry]
    ) -> list[CatalogEntry]:
        """Return the entries that ``data`` may be meant to match, and that the run depends on."""
        poller = self._context.poller
        others = self._of_others(entries)
        alike = [entry for entry in others if entry.data.name == data.name]
        if self._changes_data and len({entry.cursor for entry in others}) == 1:
            alike = others  # the change may be that of the name
        if not alike or await self._mailbox.list(QUEUE_OPEN):
            return []
        await poller.refresh_leases()  # a node may have joined since the last listing
        return [
            entry
            for entry in alike
            if self._trained(entry.cursor)
            or (entry.learner != self._learner and poller.roster.lives(entry.learner))
        ]

    def _of_others(self, entries: Sequence[CatalogEntry]) -> list[CatalogEntry]:
        """Leave out the data of this node's other loaders, of a parent run, and replaced data."""
        passed = self._own_cursors | {entry.replaces for entry in entries}
        return [entry for entry in entries if not (entry.cursor in passed or entry.from_parent)]

    def _trained(self, cursor: str) -> int:
        return size_of(ending_of(self._context.poller).ledger.everywhere(cursor))

    def _entry_beside(
        self, query: CursorQuery, rivals: Sequence[CatalogEntry]
    ) -> CatalogEntry | None:
        """Return an entry for data that differs from a rival's, but may have its position."""
        if rivals and self._changes_data:
            inform("this node's data takes the place of the run's, and continues at its position")
            return self._successor(query, rivals)
        is_only = query.epoch is None and len({entry.cursor for entry in rivals}) == 1
        if is_only and catalog_match.is_trimmed(query.stored, rivals[0].data):
            return CatalogEntry(self._learner, query.stored, rivals[0].cursor)
        return None

    def _refusal(self, query: CursorQuery, rivals: Sequence[CatalogEntry]) -> str:
        """A script's further loaders may hold noise, so their examples are free to differ."""
        is_main = query.epoch is not None or not self._own_cursors
        must_agree = is_main and not query.may_be_shard
        return refusal(query.data, query.epoch, rivals, self._trained, must_agree=must_agree)

    def _successor(self, query: CursorQuery, rivals: Sequence[CatalogEntry]) -> CatalogEntry:
        """Return an entry that continues at the position of the most similar of the ``rivals``."""
        new = query.stored
        former = min(
            rivals, key=lambda each: (each.data.order != new.order, each.data.length != new.length)
        )
        old = former.data
        scale = catalog_match.position_scale(old, new)
        if (old.order, old.length, scale) == (new.order, new.length, 1):
            return CatalogEntry(self._learner, new, former.cursor, former.inherited)
        position = round(((former.resumes_at or 0) + self._trained(former.cursor)) * scale)
        if query.epoch is not None and new.pass_positions:  # its cursor begins with that epoch
            position %= new.pass_positions
        return CatalogEntry(
            self._learner,
            new,
            query.new_name,
            epoch=query.epoch,
            replaces=former.cursor,
            resumes_at=position - position % new.batch_size,
        )

    async def _note_new_data(self, query: CursorQuery, entries: Sequence[CatalogEntry]) -> bool:
        """Return whether another node reads other unnamed data without a queue, and warn once."""
        others = [entry for entry in self._of_others(entries) if not entry.data.name]
        if len({entry.cursor for entry in others}) > 1:  # the job moves from one to the next
            others = [entry for entry in others if query.epoch in (None, entry.epoch)]
        if not others or query.data.name or await self._mailbox.list(QUEUE_OPEN):
            return False
        if not self._has_told:
            self._has_told = True
            detail = NOT_SHARDED.format(other=others[0].learner)
            advice = as_user_writes(NOT_SHARDED_ADVICE)
            self._context.emit(JobCaution(subject="data", detail=detail, advice=advice))
        return True


async def has_several_data_sets(mailbox: Mailbox) -> bool:
    """Whether the run's nodes move from one data set to another, as they do with a queue."""
    entries = await Catalog(mailbox).read()
    replaced = {entry.replaces for entry in entries}
    firsts = dict[str, DataDescription]()
    for entry in entries:
        if not (entry.from_parent or entry.data.name or entry.cursor in replaced):
            firsts.setdefault(entry.cursor, entry.data)
    own = list(firsts.values())
    are_several = not all(catalog_match.is_same_data(own[0], other) for other in own)
    return are_several or bool(await mailbox.list(QUEUE_OPEN))
