"""Finds the data positions of a run of 0.5.0, and of its forks.

That release had no catalog, and named a cursor by a digest of its data. It also reimplemented two
samplers that later ones run directly. The first node that brings such data enters its cursor in the
catalog, as *inherited*.
"""

import itertools
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from gradientmail.core.exchange.records import Manifest
from gradientmail.features.job.fields import JobManifest
from gradientmail.features.sharding.contents import VALUES, digest, fields_of
from gradientmail.features.sharding.order import shuffled
from gradientmail.features.sharding.samplers import Sampling, class_of, plain_sampling

STREAM_EXAMPLES = 8
"""A stream's name is a digest of this many examples, if they are visible before batching."""
LENGTH_GROUP = 1024
"""For a sampler that groups by length, this many consecutive examples are sorted together."""


def may_have_cursors(manifest: Manifest) -> bool:
    """Whether the run may have cursors that its catalog lacks."""
    return "format" not in manifest.algorithm or JobManifest.of(manifest).parent is not None


def name_of_stream(name: str, examples: Sequence[str], turns: object) -> str:
    """Return the cursor's name for a stream, given the digests of its first ``examples``."""
    return digest([name or list(examples[:STREAM_EXAMPLES]), "stream", turns])


def name_of_indexed(name: str, contents: Callable[[], str | None], order: str, length: int) -> str:
    """Return the cursor's name for map-style data. ``contents`` calls ``digest_of_examples``."""
    return digest([name or contents() or "", order, length])


def digest_of_examples(read: Callable[[object, bool], object], keys: Sequence[object]) -> str:
    """Name data by the fields on which a seeded and an unseeded ``read`` of its examples agree."""
    readings = [
        [digest(field) for field in fields_of(read(key, is_seeded))[:VALUES]]
        for is_seeded in (True, False)
        for key in keys
    ]
    half = len(keys)
    columns = itertools.zip_longest(*readings)
    return digest([column for column in columns if column[:half] == column[half:]])


def imitated_sampling(sampler: Any) -> Sampling | None:
    """Return version 0.5.0's replacement for ``sampler``; None if it did not replace that class."""
    match class_of(sampler):
        case "transformers.LengthGroupedSampler":
            return Sampling("by length", range(len(sampler)), _by_length(sampler.lengths))
        case "trl.RepeatSampler":
            size = sampler.batch_size
            picks = sorted([*range(size)] * sampler.mini_repeat_count) * sampler.repeat_count
            shuffle = getattr(sampler, "shuffle", True)
            return plain_sampling(range(sampler.num_samples), size, picks, shuffle=shuffle)
        case _:
            return None


def _by_length(lengths: Sequence[int]) -> Callable[[int, int], int]:
    """Return a shuffled order, sorted longest first within each of an epoch's 4 or more groups."""

    @lru_cache(maxsize=2)
    def group(first: int, size: int) -> list[int]:
        indices = (shuffled(position, len(lengths)) for position in range(first, first + size))
        return sorted(indices, key=lambda index: -lengths[index])

    def place(position: int, length: int) -> int:
        size = max(min(LENGTH_GROUP, length // 4), 1)
        number, offset = divmod(position % length, size)
        return group(position - offset, min(size, length - number * size))[offset]

    return place
