"""Fingerprints a loader's data before training begins, for the description of a job."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from gradientmail.features.sharding import samplers
from gradientmail.features.sharding.catalog import DataDescription, Sketch
from gradientmail.features.sharding.fixed_fields import job_sketches
from gradientmail.features.sharding.parts import has_method, length_of, parts_of
from gradientmail.features.sharding.probe import probe, probe_loader, spread


def fingerprints_of(
    loaders: Sequence[object], deal: bool | str, ranks: int
) -> dict[str, DataDescription]:
    """Fingerprint each map-style loader, without its order or its batches. ``deal`` is the user's.

    A stream is left out: its first batches depend on its workers, its seeds and its position.
    """
    name = deal if isinstance(deal, str) else ""
    found: dict[str, DataDescription] = {}
    for number, loader in enumerate(loaders if deal else ()):
        if data := _fingerprint(loader, is_named=bool(name)):
            found[f"{name}#{number}" if number else name] = replace(data, name=name, ranks=ranks)
    return found


def size_of(loader: object) -> int:
    """Return the length of a loader's data set, or else the number of its batches."""
    inner = samplers.indexed_loader(loader)
    return length_of(loader if inner is None else inner.dataset) or 0


def of_examples(dataset: Any, order: str = "examples") -> DataDescription:
    """Fingerprint a sequence of examples or, with that ``order``, of ``batches``."""
    sketches = probe(dataset, spread(range(len(dataset))), job_sketches)
    return DataDescription(order, len(dataset), _lasting(sketches or (), dataset))


def _fingerprint(loader: Any, *, is_named: bool) -> DataDescription | None:
    if isinstance(loader, Sequence):
        return of_examples(loader, "batches") if len(loader) else None
    inner = samplers.indexed_loader(loader)
    if inner is None or samplers.has_state(inner) or not length_of(inner.dataset):
        return None
    sampler = samplers.index_sampler(inner)
    examples: Sequence[int] = range(len(inner.dataset))
    batch_size = 1
    for part in parts_of(sampler, without=inner.dataset):
        if samplers.class_of(part) == "torch.SubsetRandomSampler":
            examples = sorted(map(int, part.indices))
        elif samplers.class_of(part) == "torch.BatchSampler":
            batch_size = int(part.batch_size)
    if not examples:
        return None
    keys: list[Any] = spread(examples)
    order = "examples"
    if inner.batch_sampler is None and samplers.batching_of(sampler, ranks=1):
        keys = [[key] for key in keys]  # the data set is indexed by lists
    elif inner.batch_sampler is None:
        order = "batches"
    sketches = () if is_named else probe_loader(inner, keys, job_sketches)
    lasting = _lasting(sketches or (), inner.dataset)
    return DataDescription(order, len(examples), lasting, batch_size=batch_size)


def _lasting(sketches: tuple[Sketch, ...], dataset: object) -> tuple[Sketch, ...]:
    """A data set that is told its epoch may augment any field by that, without the global seeds."""
    if any(has_method(part, "set_epoch") for part in parts_of(dataset)):
        return tuple(replace(sketch, is_fixed=False, scale=None) for sketch in sketches)
    return sketches
