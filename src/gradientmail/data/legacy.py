"""The names and orders of version 0.5.0, so that its cursors go on and its nodes take part.

That version had no catalog, and named a cursor by a digest of its data. It also imitated two
samplers that are now run. All this is part of the wire format, so it never changes.
"""

import itertools
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from gradientmail.data.contents import VALUES, digest, fields_of
from gradientmail.data.order import shuffled
from gradientmail.data.samplers import Sampling, class_of, plain_sampling

STREAM_EXAMPLES = 8
"""A stream is named by so many examples, if they can be seen before they are batched."""
LENGTH_GROUP = 1024
"""Where a sampler groups by length, so many consecutive examples are sorted."""


def digests_of(example: object) -> list[str]:
    """A digest for each field of an example, such as the image and the label."""
    return [digest(field) for field in fields_of(example)[:VALUES]]


def name_of_indexed(first: Sequence[Sequence[str]], second: Sequence[Sequence[str]]) -> str:
    """Name data by the fields on which two readings of its probed examples agree."""
    half = len(first)
    columns = itertools.zip_longest(*first, *second)
    return digest([column for column in columns if column[:half] == column[half:]])


def imitated_sampling(sampler: Any) -> Sampling | None:
    """The order that version 0.5.0 put in the place of ``sampler``, if it imitated that class."""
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
    """The shuffled order, with the longest first in each group. An epoch has four at least."""

    @lru_cache(maxsize=2)
    def group(first: int, size: int) -> list[int]:
        indices = (shuffled(position, len(lengths)) for position in range(first, first + size))
        return sorted(indices, key=lambda index: -lengths[index])

    def place(position: int, length: int) -> int:
        size = max(min(LENGTH_GROUP, length // 4), 1)
        number, offset = divmod(position % length, size)
        return group(position - offset, min(size, length - number * size))[offset]

    return place
