"""Matches a node's data against the run's catalog, to find the cursor that it can share.

In doubt, data counts as the same. If different shards share a cursor, some examples repeat early.
That is better than giving identical data two cursors, which may read it twice in the same order.
"""

from collections.abc import Sequence
from dataclasses import replace

from gradientmail.exchange.catalog import CatalogEntry, DataDescription, FieldDigest
from gradientmail.session.data.contents import digest

FLOAT_TOLERANCE = 0.1
"""This share of the examples may differ in a field of floats, as CPUs round differently."""


def partner_of(data: DataDescription, entries: Sequence[CatalogEntry]) -> CatalogEntry | None:
    """Return the catalog entry whose cursor ``data`` can share; None if it needs its own."""
    alike = [
        entry
        for entry in entries
        if entry.data.order == data.order and is_same_data(data, entry.data)
    ]
    # With equal batch sizes, different draws mean different seeds or shards. With different batch
    # sizes, the draws cannot be compared.
    comparable = [
        entry
        for entry in alike
        if (entry.data.batch_size, entry.data.ranks) == (data.batch_size, data.ranks)
    ]
    if comparable and data.draws:
        alike = [entry for entry in comparable if _draws_of(entry.data) & _draws_of(data)]
    return alike[0] if alike else None


def _draws_of(data: DataDescription) -> set[str]:
    """Return the digests of the first draws with and without repeats, which vary by node."""
    return {data.draws, data.distinct_draws or data.draws}


def is_same_data(ours: DataDescription, theirs: DataDescription) -> bool:
    """Whether both have the same length, and the same name or else the same examples."""
    if (ours.name, ours.length) != (theirs.name, theirs.length):
        return False
    return bool(ours.name) or _examples_agree(ours, theirs)


def _examples_agree(ours: DataDescription, theirs: DataDescription) -> bool:
    """Compare by the largest field, ignoring fields that only one side could read."""
    compared = _compared(ours, theirs)
    varied = [field for field in compared if field.size]
    if not varied:
        return all(compared.values())
    largest = max(varied, key=lambda field: field.size)
    if compared[largest]:
        return True
    # A stream is read only once, so random augmentation that we cannot seed may change its floats.
    exact = [field for field in varied if field.kind != "floats"]
    return not ours.length and bool(exact) and all(compared[field] for field in exact)


def _compared(ours: DataDescription, theirs: DataDescription) -> dict[FieldDigest, bool]:
    """For each field of ``ours`` that ``theirs`` has too, whether the two agree."""
    if ours.uncollated and theirs.uncollated:
        ours = replace(ours, fields=ours.uncollated)
        theirs = replace(theirs, fields=theirs.uncollated)
    their_hashes = {field.name: field.hashes for field in theirs.fields}
    compared = dict[FieldDigest, bool]()
    for field in ours.fields:
        if field.name in their_hashes:
            pairs = zip(field.hashes, their_hashes[field.name], strict=False)
            unequal = [pair for pair in pairs if pair[0] != pair[1]]
            tolerance = FLOAT_TOLERANCE if field.kind == "floats" else 0.0
            compared[field] = len(unequal) <= tolerance * len(field.hashes)
    if ours.fields and theirs.fields and not compared:
        return dict.fromkeys(ours.fields, False)
    return compared


def differing_fields(ours: DataDescription, theirs: DataDescription) -> dict[str, tuple[str, str]]:
    """Return the fields that both have, and whose values differ, with a hash of each side's."""
    their_hashes = {field.name: field.hashes for field in theirs.fields}
    return {
        field.name: (digest(repr(field.hashes))[:8], digest(repr(their_hashes[field.name]))[:8])
        for field, agrees in _compared(ours, theirs).items()
        if not agrees and field.name in their_hashes
    }
