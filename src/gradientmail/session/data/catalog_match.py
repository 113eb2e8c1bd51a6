"""Matches a node's data against the run's catalog, and describes any differences.

In doubt, data counts as the same. If different shards share a cursor, some examples repeat early.
That is better than giving identical data two cursors, which may read it twice in the same order.
"""

from collections.abc import Sequence
from dataclasses import replace

from gradientmail.exchange.catalog import CatalogEntry, DataDescription, Difference, FieldDigest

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


def difference_from_partner(data: DataDescription, partner: CatalogEntry) -> Difference | None:
    """Return the difference to warn about, if any, for data that shares ``partner``'s cursor."""
    if not _examples_agree(data, partner.data):  # they match only by the name that the user gave
        return Difference("examples", partner.learner) if data.length else None
    differing = [field for field, agrees in _compared(data, partner.data).items() if not agrees]
    names = tuple(field.name for field in differing)
    if not differing:
        return None
    if not data.length and all(field.kind == "floats" for field in differing):
        return None if data.name else Difference("floats", partner.learner, names)
    return Difference("fields", partner.learner, names)


def difference_from_others(
    data: DataDescription, entries: Sequence[CatalogEntry]
) -> Difference | None:
    """Return the difference to warn about, if any, for data that matches none of ``entries``."""
    others = [entry for entry in entries if entry.data.name == data.name]
    if not others:
        return None
    if not data.length:
        return Difference("stream", others[0].learner)
    for entry in others:
        if is_same_data(data, entry.data):
            return Difference("order", entry.learner)
    for entry in others:
        if entry.data.length == data.length:
            return Difference("examples", entry.learner)
    return Difference("length", others[0].learner)
