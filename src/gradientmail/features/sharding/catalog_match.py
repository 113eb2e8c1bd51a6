"""Matches a node's data against the run's catalog, to find the cursor that it can share.

Nodes share a cursor only if its positions stand for the same examples to all of them. In doubt,
examples count as the same. If different shards share a cursor, some examples repeat early. That is
better than giving identical data two cursors, which may read it twice in the same order.
"""

from collections.abc import Sequence

from gradientmail.features.sharding.catalog import CatalogEntry, DataDescription
from gradientmail.features.sharding.probe import probed_length
from gradientmail.features.sharding.sketches import unrelated_field
from gradientmail.features.sharding.upgrade import examples as upgrade

TRIMMED = 0.2
OTHER_CUT = 1.1
"""A sampler's seed changes its number of batches by less than this factor."""


def partner_of(data: DataDescription, entries: Sequence[CatalogEntry]) -> CatalogEntry | None:
    """Return the catalog entry whose cursor ``data`` can share; None if it needs its own."""
    partners = (
        entry
        for entry in entries
        if entry.data.order == data.order
        and is_same_data(data, entry.data)
        and _has_same_sequence(data, entry.data)
    )
    return next(partners, None) or upgrade.only_stream(data, entries)


def is_same_data(ours: DataDescription, theirs: DataDescription) -> bool:
    """Whether both have the same name and length, and related examples at the same indices."""
    if (ours.name, ours.length) != (theirs.name, theirs.length):
        return False
    if theirs.fields:
        return upgrade.hashes_agree(ours, theirs)
    # A stream is read only once, so nothing shows whether its augmentation ignores the seeds.
    return unrelated_field(ours.sketches, theirs.sketches, may_be_random=ours.is_stream) is None


def is_trimmed(ours: DataDescription, theirs: DataDescription) -> bool:
    """Whether two plain loaders have the same data, but for a few examples at its end.

    Some scripts cut their data to a multiple of the batch size.
    """
    is_plain = ours.order == theirs.order and ours.order in ("sequential", "shuffled")
    is_close = 0 < abs(ours.length - theirs.length) < TRIMMED * theirs.length
    has_same_probes = probed_length(ours.length) == probed_length(theirs.length)
    is_other = has_same_probes and unrelated_field(ours.sketches, theirs.sketches)
    return is_plain and is_close and not is_other


def _has_same_sequence(ours: DataDescription, theirs: DataDescription) -> bool:
    """Whether a position stands for the same example in two loaders of the same data and order."""
    if ours.is_stream:
        return not is_cut_otherwise(ours, theirs)
    if not ours.draws:
        return True
    is_batched_alike = (ours.batch_size, ours.ranks) == (theirs.batch_size, theirs.ranks)
    if is_batched_alike:
        return bool(_draws_of(ours) & _draws_of(theirs))
    if not theirs.rows:  # the entry does not describe its sequence
        return True
    their_indices = dict(theirs.indices)
    agree = [their_indices[at] == index for at, index in ours.indices if at in their_indices]
    return bool(agree) and all(agree)


def _draws_of(data: DataDescription) -> set[str]:
    """Return the digests of the first draws with and without repeats, which vary by node."""
    return {data.draws, data.distinct_draws or data.draws}


def is_cut_otherwise(ours: DataDescription, theirs: DataDescription) -> bool:
    """Whether two streams, or two samplers that are run, form their batches in different ways."""
    if ours.is_stream:
        # The first batch of a stream without a name or a length may be that of another shard.
        counts_batches = ours.batch_size == 1 == theirs.batch_size and (ours.name or ours.batches)
        has_other_rows = bool(counts_batches and theirs.rows) and ours.rows != theirs.rows
        return ours.order != theirs.order or has_other_rows
    if ours.indices and theirs.indices:
        return (ours.batch_size, ours.ranks) != (theirs.batch_size, theirs.ranks)
    sizes = (ours.batches, theirs.batches)
    fewer, more = sorted(sizes if all(sizes) else (ours.rows, theirs.rows))
    return ours.ranks != theirs.ranks or more > OTHER_CUT * fewer > 0


def position_scale(old: DataDescription, new: DataDescription) -> float:
    """Return how many positions of ``new`` make up as much of an epoch as one of ``old``."""
    if old.pass_positions and new.pass_positions:
        return new.pass_positions / old.pass_positions
    if old.rows and new.rows:
        return old.rows * old.ranks / old.batch_size / (new.rows * new.ranks / new.batch_size)
    return 1.0
