"""Fingerprints a map-style data set from a sample, without raising or changing random state."""

import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from gradientmail.features.sharding.catalog import Sketch
from gradientmail.features.sharding.example_values import Example, read_example
from gradientmail.features.sharding.generators import RandomScope, generators_of, global_generators
from gradientmail.features.sharding.parts import parts_of
from gradientmail.features.sharding.sketches import sketches_of

PROBES = 64
"""A map-style data set is identified by its length and this many examples."""
REREAD = 8
"""This many of them are read twice."""

type Read = Callable[[object, bool], object]
"""Returns the example at a key. With True, all generators get the same seed first."""
type Summary[T] = Callable[[Read, Sequence[object]], T]


def probed_length(length: int) -> int:
    """Round a length down to four binary digits, so that the last examples move no probe."""
    unit = 2 ** max(length.bit_length() - 4, 0)
    return length if length <= PROBES else length - length % unit


def spread[T](keys: Sequence[T]) -> list[T]:
    """Up to ``PROBES`` of ``keys``, in evenly spaced pairs of neighbors."""
    if len(keys) <= PROBES:
        return list(keys)
    firsts = (probed_length(len(keys)) * number // PROBES for number in range(0, PROBES, 2))
    return [keys[place] for first in firsts for place in (first, first + 1)]


def stable_sketches(read: Read, keys: Sequence[object]) -> tuple[Sketch, ...]:
    """Sketch the examples at ``keys``.

    Every example gets the same seed, so a field of pure noise is constant and carries no weight. A
    field that varies even with that seed is ignored.
    """
    return stable_among([read_example(read(key, True)) for key in keys], read, keys)


def stable_among(
    examples: Sequence[Example], read: Read, keys: Sequence[object]
) -> tuple[Sketch, ...]:
    """Like ``stable_sketches``, for ``examples`` that were already read."""
    unstable = varying_fields(examples, (read(key, True) for key in keys[:REREAD]))
    return tuple(sketch for sketch in sketches_of(examples) if sketch.field not in unstable)


def varying_fields(examples: Sequence[Example], again: Iterable[object]) -> set[str]:
    """Return the fields that differ when the first of the ``examples`` are read ``again``."""
    return {
        name
        for second, first in zip(again, examples, strict=False)
        for name, values in read_example(second).items()
        if repr(values) != repr(first.get(name))  # a NaN differs from itself
    }


def probe_loader[T](loader: Any, keys: Sequence[object], summary: Summary[T]) -> T | None:
    """Like ``probe``, but fetch the examples as the ``DataLoader`` would.

    If the loader has workers, this uses one too, because the data set may open its files only
    there.
    """
    is_batched = loader.batch_sampler is not None
    if not loader.num_workers:
        return probe(loader.dataset, keys, summary, is_batched=is_batched)
    torch = sys.modules["torch"]
    sampling = {"batch_sampler": [keys[:1]]}
    if not is_batched:
        sampling = {"sampler": keys[:1], "batch_size": None}
    try:
        [found] = torch.utils.data.DataLoader(
            loader.dataset,
            collate_fn=partial(_probe_in_worker, keys, summary, is_batched),
            num_workers=1,
            worker_init_fn=loader.worker_init_fn,
            multiprocessing_context=loader.multiprocessing_context,
            generator=torch.Generator(),
            **sampling,
        )
    except Exception:  # the loader itself raises it, if it ever asks for that example
        return None
    return found


def _probe_in_worker[T](
    keys: Sequence[object], summary: Summary[T], is_batched: bool, _batch: object
) -> T | None:
    dataset = sys.modules["torch"].utils.data.get_worker_info().dataset
    return probe(dataset, keys, summary, is_batched=is_batched)


def probe[T](
    dataset: Any, keys: Sequence[object], summary: Summary[T], *, is_batched: bool = False
) -> T | None:
    """Return the ``summary`` of the examples at ``keys``; None if they cannot be read."""
    try:
        generators = global_generators() + generators_of(parts_of(dataset))

        def read(key: object, is_seeded: bool) -> object:
            for generator in generators if is_seeded else ():
                generator.seed(0)
            if is_batched and getattr(dataset, "__getitems__", None):
                batch = dataset.__getitems__([key])
                return batch[0] if isinstance(batch, list) else batch  # it may be collated already
            return dataset[key]

        with RandomScope(generators).entered():
            return summary(read, keys)
    except Exception:  # the loader itself raises it, if it ever asks for that example
        return None
