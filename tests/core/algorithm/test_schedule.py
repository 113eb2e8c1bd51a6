"""The schedule: whole numbers, checked over many shapes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradientmail.algorithm.schedule import FlexibleSchedule
from gradientmail.core.algorithm.schedule import Schedule
from gradientmail.features.timing.fixed import steps_for_polls

schedules = st.integers(1, 40).flatmap(
    lambda fragments: st.builds(Schedule, st.integers(fragments, 500), st.just(fragments))
)
rounds = st.integers(0, 10**10)


def test_a_small_schedule_has_the_expected_steps() -> None:
    schedule = Schedule(sync_every=10, fragments=3)
    assert [schedule.fragment(r) for r in range(7)] == [0, 1, 2, 0, 1, 2, 0]
    assert [schedule.version(r) for r in range(7)] == [1, 1, 1, 2, 2, 2, 3]
    assert [schedule.due_step(r) for r in range(7)] == [3, 6, 10, 13, 16, 20, 23]
    assert [schedule.gap(r) for r in range(7)] == [3, 3, 4, 3, 3, 4, 3]


def test_one_fragment_is_standard_diloco() -> None:
    schedule = Schedule(sync_every=500, fragments=1)
    assert [schedule.due_step(r) for r in range(3)] == [500, 1000, 1500]
    assert [schedule.gap(r) for r in range(3)] == [500, 500, 500]


@given(schedules, rounds)
def test_gaps_of_any_turn_sum_to_sync_every(schedule: Schedule, start: int) -> None:
    turn = range(start, start + schedule.fragments)
    assert sum(schedule.gap(r) for r in turn) == schedule.sync_every
    assert sorted(schedule.fragment(r) for r in turn) == list(range(schedule.fragments))


@given(schedules, rounds)
def test_gaps_are_even_and_at_least_one(schedule: Schedule, round_: int) -> None:
    least = schedule.sync_every // schedule.fragments
    assert least <= schedule.gap(round_) <= least + 1
    assert schedule.gap(round_) >= 1


@given(schedules, st.integers(0, 300))
def test_due_step_is_the_sum_of_the_gaps(schedule: Schedule, round_: int) -> None:
    assert schedule.due_step(round_) == sum(schedule.gap(r) for r in range(round_ + 1))


@given(schedules, rounds)
def test_a_fragment_gains_a_version_every_turn(schedule: Schedule, round_: int) -> None:
    later = round_ + schedule.fragments
    assert schedule.fragment(later) == schedule.fragment(round_)
    assert schedule.version(later) == schedule.version(round_) + 1
    assert schedule.due_step(later) == schedule.due_step(round_) + schedule.sync_every


@pytest.mark.parametrize(("sync_every", "fragments"), [(3, 4), (3, 0), (0, 0), (2, -1)])
def test_bad_sizes_are_refused(sync_every: int, fragments: int) -> None:
    with pytest.raises(ValueError, match=f"fragments={fragments}"):
        Schedule(sync_every, fragments)


def test_a_small_warmup_has_the_expected_steps() -> None:
    """Periods of a tenth of the steps so far, from a step a fragment on."""
    schedule = FlexibleSchedule(sync_every=30, fragments=4, warmup=10)
    ends = [schedule.due_step(4 * turn + 3) for turn in range(37)]
    assert ends[:14] == [4, 8, 12, 16, 20, 24, 28, 32, 36, 40, 44, 48, 52, 57]
    assert ends[30:] == [267, 293, 322, 352, 382, 412, 442]
    assert [schedule.due_step(r) for r in range(52, 56)] == [53, 54, 55, 57]
    steady = next(r for r in range(1000) if not schedule.warms_up(r))
    assert schedule.due_step(steady - 1) == 322
    assert all(schedule.warms_up(r) for r in range(steady))


warm = st.builds(
    lambda schedule, warmup: FlexibleSchedule(schedule.sync_every, schedule.fragments, warmup),
    schedules,
    st.integers(1, 30),
)


@given(warm, st.integers(0, 2000))
def test_a_warmup_brings_rounds_earlier_and_ends(schedule: Schedule, round_: int) -> None:
    steady = Schedule(schedule.sync_every, schedule.fragments)
    assert 1 <= schedule.gap(round_) <= steady.gap(round_)
    assert schedule.due_step(round_) <= steady.due_step(round_)
    if not schedule.warms_up(round_):
        assert schedule.gap(round_) == steady.gap(round_)
    assert not schedule.warms_up(10**9)


@given(warm, st.integers(0, 2000), st.floats(0, 1000))
def test_a_least_gap_lengthens_a_warmup_round_up_to_the_steady_gap(
    schedule: Schedule, round_: int, least: float
) -> None:
    steady = Schedule(schedule.sync_every, schedule.fragments).gap(round_)
    assert schedule.gap(round_, least) >= min(least, steady)
    assert schedule.gap(round_) <= schedule.gap(round_, least) <= steady


def test_a_round_takes_three_polls() -> None:
    assert steps_for_polls(poll_interval=1.0, step_seconds=0.5) == 6.0
    assert steps_for_polls(poll_interval=1.0, step_seconds=None) == float("inf")
    assert FlexibleSchedule(100, 4, 10).gap(0, steps_for_polls(1.0, None)) == 25


@pytest.mark.parametrize("sync_every", [2**53, 10**9])
def test_a_long_period_has_a_short_table(sync_every: int) -> None:
    schedule = FlexibleSchedule(sync_every, 1, warmup=10)
    assert schedule.due_step(10**6) > sync_every
    assert len(schedule._warmup_starts) < 500
