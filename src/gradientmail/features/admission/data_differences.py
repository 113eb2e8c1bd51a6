"""Compares the data in a node's job with the data in the run's description."""

import math
from collections.abc import Iterator

from gradientmail.features.admission.jobs import Job
from gradientmail.features.sharding.catalog import DataDescription
from gradientmail.features.sharding.contents import digest
from gradientmail.features.sharding.fixed_fields import replaced_field, rescaled_fields
from gradientmail.features.sharding.probe import probed_length
from gradientmail.features.sharding.sketches import unrelated_field


def data_differences(own: Job, run: Job) -> Iterator[tuple[str, str, str]]:
    """Yield what differs, the node's value and the run's, for each data set that both have."""
    is_batched_alike = bool(own.batching) and own.batching == run.batching
    for key, ours in own.data.items():
        theirs = run.data.get(key)
        if theirs is None or ours.order != theirs.order:
            continue
        if ours.order == "batches" and not is_batched_alike:
            continue
        if ours.length != theirs.length and not _is_cut_to_batches(ours, theirs, own, run):
            name = f"the data {ours.name!r}" if ours.name else "the data"
            yield name, f"{ours.length} {ours.order}", f"{theirs.length} {theirs.order}"
        elif probed_length(ours.length) == probed_length(theirs.length):
            yield from _other_examples(ours, theirs)


def _other_examples(
    ours: DataDescription, theirs: DataDescription
) -> Iterator[tuple[str, str, str]]:
    both = ours.sketches, theirs.sketches
    if sketch := unrelated_field(*both) or replaced_field(*both):
        what = f"the sketch of the examples' field {sketch.field!a}"
        yield what, _shown(ours, sketch.field), _shown(theirs, sketch.field)
        return
    for field, own, other in rescaled_fields(*both):
        what = f"the spread of the examples' field {field!a}"
        yield what, f"about {2.0**own:g}", f"about {2.0**other:g}"


def _shown(data: DataDescription, field: str) -> str:
    bits = "".join(sketch.bits for sketch in data.sketches if sketch.field == field)
    return digest(bits)[:8] if bits else "missing"


def _is_cut_to_batches(ours: DataDescription, theirs: DataDescription, own: Job, run: Job) -> bool:
    """Whether the lengths differ as if a script has cut its data into whole steps, or by rank."""
    steps = [
        max(data.batch_size * data.ranks, math.prod(job.batching))
        for data, job in ((ours, own), (theirs, run))
    ]
    if steps[0] == steps[1] and ours.ranks == theirs.ranks:
        return False
    gaps = ours.length - theirs.length, ours.length * ours.ranks - theirs.length * theirs.ranks
    return min(map(abs, gaps)) < max(steps)
