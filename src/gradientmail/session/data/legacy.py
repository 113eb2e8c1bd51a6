"""Cursor names and data orders of version 0.5.0, for compatibility with its runs and nodes.

That version had no catalog, and named a cursor by a digest of its data. It also reimplemented two
samplers that later versions run directly. All this is part of the wire format, so it never changes.
"""

import itertools
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from gradientmail.session.data.contents import VALUES, digest, fields_of
from gradientmail.session.data.order import shuffled
from gradientmail.session.data.samplers import Sampling, class_of, plain_sampling

STREAM_EXAMPLES = 8
"""A stream's name is a digest of this many examples, if they are visible before batching."""
LENGTH_GROUP = 1024
"""For a sampler that groups by length, this many consecutive examples are sorted together."""


def digests_of(example: object) -> list[str]:
    """A digest for each field of an example, such as the image and the label."""
    return [digest(field) for field in fields_of(example)[:VALUES]]


def name_of_indexed(first: Sequence[Sequence[str]], second: Sequence[Sequence[str]]) -> str:
    """Name data by the fields on which two readings of its probed examples agree."""
    half = len(first)
    columns = itertools.zip_longest(*first, *second)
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
