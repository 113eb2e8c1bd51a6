"""Fingerprints a map-style data set from a sample, without raising or changing random state."""

import sys
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from gradientmail.exchange.catalog import FieldDigest
from gradientmail.session.data import legacy
from gradientmail.session.data.example_digests import Example, field_digests, read_example
from gradientmail.session.data.generators import RandomScope, generators_of, global_generators
from gradientmail.session.data.parts import parts_of

PROBES = 24
"""A map-style data set is identified by its length and this many examples."""


class Probe(NamedTuple):
    """The fingerprint of a sample of a data set. It is empty if the sample could not be read."""

    fields: tuple[FieldDigest, ...] = ()
    legacy_name: str = ""
    """The name that version 0.5.0 gives to this data."""


def spread[T](keys: Sequence[T]) -> list[T]:
    """Up to ``PROBES`` of ``keys``, evenly spaced."""
    places = sorted({len(keys) * number // PROBES for number in range(PROBES)})
    return [keys[place] for place in places]


def probe_loader(loader: Any, keys: Sequence[object]) -> Probe:
    """Fingerprint the examples at ``keys``, fetching them as the ``DataLoader`` would.

    If the loader has workers, this uses one too, because the data set may open its files only
    there.
    """
    is_batched = loader.batch_sampler is not None
    if not loader.num_workers:
        return probe(loader.dataset, keys, is_batched=is_batched)
    torch = sys.modules["torch"]
    sampling = {"batch_sampler": [keys[:1]]}
    if not is_batched:
        sampling = {"sampler": keys[:1], "batch_size": None}
    try:
        [found] = torch.utils.data.DataLoader(
            loader.dataset,
            collate_fn=partial(_probe_in_worker, keys, is_batched),
            num_workers=1,
            worker_init_fn=loader.worker_init_fn,
            multiprocessing_context=loader.multiprocessing_context,
            generator=torch.Generator(),
            **sampling,
        )
    except Exception:  # the loader itself raises it, if it ever asks for that example
        return Probe()
    return found


def _probe_in_worker(keys: Sequence[object], is_batched: bool, _batch: object) -> Probe:
    dataset = sys.modules["torch"].utils.data.get_worker_info().dataset
    return probe(dataset, keys, is_batched=is_batched)


def probe(dataset: Any, keys: Sequence[object], *, is_batched: bool = False) -> Probe:
    """Fingerprint ``keys``, reading each twice with a fixed seed and once without.

    Every example gets the same seed, so a field of pure noise is constant and carries no weight. A
    field that varies even with that seed is ignored.
    """
    first = list[Example]()
    second = list[Example]()
    seeded = list[list[str]]()
    try:
        generators = global_generators() + generators_of(parts_of(dataset))

        def read_seeded(key: object) -> object:
            for generator in generators:
                generator.seed(0)
            return _read(dataset, key, is_batched)

        with RandomScope(generators).entered():
            for key in keys:
                example = read_seeded(key)
                seeded.append(legacy.digests_of(example))
                first.append(read_example(example))
                second.append(read_example(read_seeded(key)))
            unseeded = [legacy.digests_of(_read(dataset, key, is_batched)) for key in keys]
    except Exception:  # the loader itself raises it, if it ever asks for that example
        return Probe()
    again = field_digests(second)
    stable = tuple(field for field in field_digests(first) if field in again)
    return Probe(stable, legacy.name_of_indexed(seeded, unseeded))


def _read(dataset: Any, key: object, is_batched: bool) -> object:
    if is_batched and getattr(dataset, "__getitems__", None):
        batch = dataset.__getitems__([key])
        return batch[0] if isinstance(batch, list) else batch  # it may be collated already
    return dataset[key]
