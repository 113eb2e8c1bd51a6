"""Compares the data in a node's job with the data in the run's description."""

import math
from collections.abc import Iterator

from gradientmail.features.admission.jobs import Job
from gradientmail.features.sharding.catalog import DataDescription
from gradientmail.features.sharding.catalog_match import differing_field
from gradientmail.features.sharding.contents import digest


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
        elif field := differing_field(ours, theirs):
            what = f"the sketch of the examples' field {field!a}"
            yield what, _shown(ours, field), _shown(theirs, field)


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
