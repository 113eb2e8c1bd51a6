"""Turns a node's granted positions into examples, and tells which positions those have used.

It works on ranges, since a step of a small model can take less time than a loop over its examples.
"""

import itertools
import math
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from gradientmail.features.sharding.assignments import numbered
from gradientmail.features.sharding.grant_queue import PositionRange
from gradientmail.utils.spans import Span, Spans, split, union


class _Stretch(NamedTuple):
    """Consecutive examples. Each counts for one position of ``spans``, the last for the rest."""

    positions: range
    spans: Spans


class GrantedExamples:
    """Yields the position of each example in ``pieces``.

    A pass has ``length`` positions, of which the first ``kept`` are read. The cursor assigns
    ``block`` examples at a time.
    """

    def __init__(self, pieces: Iterator[PositionRange], block: int, length: int, kept: int) -> None:
        self._stretches = (
            _by_example(pieces, length, kept)
            if block == 1
            else _by_block(pieces, block, length, kept)
        )
        self._uncounted = deque[_Stretch]()
        self._counted = 0

    def __iter__(self) -> Iterator[int]:
        return itertools.chain.from_iterable(map(self._begin, self._stretches))

    def _begin(self, stretch: _Stretch) -> range:
        self._uncounted.append(stretch)
        return stretch.positions

    def spans_until(self, examples: int) -> Spans:
        """Return the positions that count as trained with the first ``examples`` examples.

        Those that an earlier call has returned are left out.
        """
        found = list[Span]()
        while self._counted < examples:
            positions, spans = self._uncounted.popleft()
            count = min(examples - self._counted, len(positions))
            if count < len(positions):
                spans, rest = split(spans, count)
                self._uncounted.appendleft(_Stretch(positions[count:], rest))
            found += spans
            self._counted += count
        return union(found)


def _by_example(pieces: Iterator[PositionRange], length: int, kept: int) -> Iterator[_Stretch]:
    """The last example that is read in a pass stands for the rest of that pass."""
    completed = None
    for piece in pieces:
        for begin in range(piece.start - piece.start % length, piece.stop, length):
            start = max(piece.start, begin)
            stop = min(piece.stop, begin + length)
            positions = range(start, min(stop, begin + kept))
            if positions:
                completed = begin if positions.stop == begin + kept else None
            if completed == begin:
                stop = begin + length if positions else start
            yield _Stretch(positions, ((start, stop),) if piece.is_counted else ())


def _by_block(
    pieces: Iterator[PositionRange], block: int, length: int, kept: int
) -> Iterator[_Stretch]:
    """A block counts only with its last example, since another node could not read a part of it."""
    blocks = math.ceil(kept / block)
    for number, spans in numbered(pieces, block, length, blocks):
        pass_number, index = divmod(number, blocks)
        start = pass_number * length + index * block
        stop = min(start + block, (pass_number + 1) * length)
        yield _Stretch(range(start, stop - 1), ())
        yield _Stretch(range(stop - 1, stop), spans)
