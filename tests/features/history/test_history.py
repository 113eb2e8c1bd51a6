"""Which older versions are kept, and whose turn it is to be stored whole."""

from functools import partial

import pytest

from gradientmail.algorithm.older_versions import older_versions
from gradientmail.features.incremental.storage import ThinStorage


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("unit", [1, 16])
def test_few_older_versions_are_kept_and_a_dropped_one_never_returns(unit, count):
    before = set()
    for newest in range(5000):
        kept = set(older_versions(newest, None, unit=unit, count=count))
        assert len(kept) <= count
        assert kept <= before | {newest - 2}
        assert all(version % unit == 0 for version in kept)
        before = kept


def test_the_kept_version_is_the_last_power_of_two():
    assert [older_versions(newest, None) for newest in (2, 3, 33, 34)] == [[], [1], [16], [32]]
    assert older_versions(200, None, unit=24) == [192]


def test_the_three_versions_of_an_earlier_release_reach_far_back():
    three = partial(older_versions, keep_every=None, count=3)
    assert three(35) == [16, 28, 32]
    assert three(19) == [8, 16, 17]
    assert all(three(newest)[0] < 0.8 * newest for newest in range(3, 100))
    for newest in range(100, 100_000, 37):
        oldest, middle, last = (1 - version / newest for version in three(newest))
        assert last < 0.08
        assert 0.03 < middle < 0.26
        assert 0.14 < oldest < 0.62


def test_a_given_interval_keeps_every_nth_version_and_zero_keeps_none():
    assert list(older_versions(31, 10)) == [10, 20]
    assert list(older_versions(31, 0)) == []


def test_fragments_take_turns_at_being_stored_whole():
    due = [
        (version, fragment)
        for version in range(1, 17)
        for fragment in range(4)
        if ThinStorage(16, 4).last_due(version, fragment) == version
    ]
    assert due == [(4, 3), (8, 2), (12, 1), (16, 0)]
