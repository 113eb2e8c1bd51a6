"""The shuffled order, and the arithmetic of a cursor."""

from statistics import correlation

from hypothesis import given
from hypothesis import strategies as st

from gradientmail.features.sharding.claims import claim
from gradientmail.features.sharding.cursors import Cursor
from gradientmail.features.sharding.order import shuffled


@given(st.integers(1, 300), st.integers(0, 2**50))
def test_each_epoch_is_a_permutation(length, epoch):
    indices = [shuffled(epoch * length + place, length) for place in range(length)]
    assert sorted(indices) == list(range(length))


def test_an_index_says_nothing_of_its_position_its_neighbour_or_the_next_epoch():
    first, second = ([shuffled(start + p, 5000) for p in range(5000)] for start in (0, 5000))
    for other in (range(5000), first[1:] + first[:1], second):
        assert abs(correlation(first, other)) < 0.05


def test_the_order_is_that_of_stored_runs():
    assert [shuffled(10**12 + place, 10**9) for place in range(3)] == [
        793215395,
        386670151,
        648495634,
    ]


def positions(spans):
    return [position for span in spans for position in range(*span)]


spans = st.tuples(st.integers(0, 40), st.integers(1, 10)).map(lambda x: (x[0], sum(x)))


@given(st.lists(spans).map(tuple), st.integers(0, 60), st.integers(0, 50))
def test_a_claim_takes_the_lowest_free_positions_and_loses_none(returned, count, least):
    free = sorted({*positions(returned), *range(50, 200)})
    claimed, cursor = claim(Cursor(50).freeing(returned, ()), count, least, ())
    assert positions(claimed) == [position for position in free if position >= least][:count]
    assert sorted(positions((*claimed, *cursor.returned, (cursor.end, 200)))) == free
