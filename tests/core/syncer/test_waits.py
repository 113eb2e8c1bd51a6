"""The formulas of the timing rules, and the step time that they start from."""

from collections import deque
from dataclasses import replace

import pytest

from gradientmail.core.learner.step_time import StepTime
from gradientmail.core.syncer import waits
from gradientmail.core.syncer.polling import polls
from gradientmail.core.syncer.polling.polls import CommitTimes
from gradientmail.core.syncer.waits import RoundDurations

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


def requests_until(lags, appears):
    """The times of the requests of a wait, with polls of 1 s."""
    wait = polls.Wait(0.0, lags)
    times = []
    while not times or times[-1] < appears:
        times.append(wait.next_request(1.0))
        wait.answered(times[-1], is_found=times[-1] >= appears)
    return times


def test_a_wait_learns_to_ask_rarely_and_yet_in_time():
    lags = deque(maxlen=3)
    assert len(requests_until(lags, 40.0)) > 40
    for _ in range(3):
        times = requests_until(lags, 40.0)
    assert len(times) <= 8
    assert times[-1] <= 40.0 + polls.EAGER_SHARE
    assert requests_until(lags, 2.0) == [pytest.approx(10, abs=0.5)]
    assert requests_until(lags, 2.0) == [pytest.approx(2, abs=0.1)]


def test_a_commit_is_late_after_the_wait_between_bursts_but_not_only_after_a_pause():
    assert rhythm_of(0, 1, 60, 61, 120, 1020).late_at == 1020 + 59 + 2


@pytest.mark.parametrize(
    ("usual_in", "due_in", "expected"),
    [
        pytest.param(9.0, 9.0, 6.0, id="a step and a poll before its usual time"),
        pytest.param(1.0, 9.0, 0.0, id="others usually make it publish early"),
        pytest.param(1.0, 1.5, 4.5, id="the next step brings the round"),
        pytest.param(-3.0, -3.0, 0.0, id="that step has not come"),
    ],
)
def test_a_learner_looks_for_snapshots_only_if_they_can_hasten_it(usual_in, due_in, expected):
    assert polls.seeking_pause(1.0, 2.0, usual_in=usual_in, due_in=due_in) == expected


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
