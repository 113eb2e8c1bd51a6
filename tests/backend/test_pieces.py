"""A rank's box of a sharded tensor, beside a slice of that tensor."""

import itertools

import numpy as np

from gradientmail.backend.pieces import Piece


def test_a_box_gives_exactly_its_rows_of_each_slice():
    whole = np.arange(12).reshape(6, 2)
    ranges = list(itertools.combinations(range(7), 2))
    for (first, end), (start, stop) in itertools.product(ranges, repeat=2):
        piece = Piece((first, 0), (end - first, 2))
        expected = whole[max(first, start) : min(end, stop)].tolist()
        assert piece.of(whole)[piece.own_rows(slice(start, stop))].tolist() == expected
        assert piece.within(slice(start, stop)).of(whole[start:stop]).tolist() == expected
