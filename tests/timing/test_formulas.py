"""The formulas of the timing rules, and the step time that they start from."""

from dataclasses import replace

import pytest

from gradientmail.learner.step_time import StepTime
from gradientmail.timing import polls, waits
from gradientmail.timing.polls import CommitTimes
from gradientmail.timing.waits import RoundDurations

PACE = RoundDurations(
    poll=0.5, slow_poll=0.5, gap=10, ahead=20, step=1.0, quorum=2.0, sync=1.0, transfer=3.0
)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 8.5),  # half of the slack: (20 − 2 − 1) / 2
        ({"ahead": 40}, 10.0),  # a gap at most
        ({"ahead": 0}, 3.5),  # two polls, a step and a half, and a commit
        ({"quorum": 19.0, "sync": 6.0}, 8.5),
        ({"step": 0.0}, 0.0),
    ],
)
def test_the_grace_follows_the_pace_of_the_run(changes, expected):
    assert waits.grace(replace(PACE, **changes), patient=False) == expected


def test_each_timeout_covers_the_shorter_ones():
    assert waits.grace(PACE, patient=True) == 10 + 1.5 + 1
    assert waits.takeover(PACE) == 2 + 3 + 2 * 12.5
    assert waits.takeover(replace(PACE, slow_poll=2.0, step=0.1)) == 60
    assert waits.takeover(replace(PACE, stretch=40)) == waits.takeover(PACE) + 40
    assert waits.leave(PACE, 120) == 150


@pytest.mark.parametrize(("upload", "expected"), [(None, 5.0), (2.0, 10.0)])
def test_the_transfer_time_follows_the_measured_upload(upload, expected):
    assert waits.transfer(upload, delta_bytes=2**20, commit_bytes=3 * 2**20, learners=2) == expected


def rhythm_of(*times):
    rhythm = CommitTimes(1.0, 0.0)
    for now in times:
        rhythm = rhythm.after_commit(now)
    return rhythm


def test_polls_are_rare_until_a_commit_is_due():
    assert polls.poll_pause(rhythm_of(10, 70), 71) == 1.0  # one round is no basis
    rhythm = rhythm_of(10, 70, 130)
    assert [polls.poll_pause(rhythm, now) for now in (130, 183, 188, 500)] == [7.5, 5, 1, 1]
    assert polls.poll_pause(rhythm_of(0, 36_000, 72_000), 72_001) == polls.LONGEST_PAUSE


def test_one_pause_or_a_burst_of_commits_does_not_change_the_polls():
    rhythm = rhythm_of(0, 60, 60, 60, 120, 1020)
    assert (rhythm.length, rhythm.quiet(1020)) == (60, 58)


@pytest.mark.parametrize(
    ("due_in", "waited", "expected"), [(5.0, 0.0, 0.0), (0.9, 0.75, 0.25), (0.9, 1 - 1e-9, 0.0)]
)
def test_a_learner_looks_for_snapshots_unless_its_round_is_about_due(due_in, waited, expected):
    assert polls.seeking_pause(1.0, due_in=due_in, waited=waited) == expected


@pytest.mark.parametrize("paused", range(1, 5))
def test_one_pause_is_not_in_the_step_time(paused):
    time = StepTime()
    now = 0.0
    for step in range(1, 7):
        now += 600.0 if step == paused else 2.0
        time.mark(step, now)
        assert time.seconds == (2.0 if step > 2 else 0.0)


def test_pauses_in_every_gap_are_in_the_step_time_and_waits_are_not():
    time = StepTime()
    for gap in range(4):
        time.leave_out(5.0)
        time.mark(10 * gap, 35.0 * gap)
    assert time.seconds == 3.0
