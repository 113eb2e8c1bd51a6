"""After a delay, a learner's rounds return to the plan, and the plan counts only real waits."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from gradientmail.algorithm.schedule import FlexibleSchedule
from gradientmail.features.timing.adaptive import AdaptivePolicy
from gradientmail.features.timing.fields import Period
from gradientmail.features.timing.period import Capacity, Traffic, choose, limits
from gradientmail.features.timing.timer import PeriodTimer

STEP = 0.01
FOUR = Traffic(deltas=4, read=4, stored=4, fragments=4, largest=1 / 4)


def test_rounds_return_to_the_plan_after_a_delay():
    schedule = FlexibleSchedule(sync_every=16, fragments=4, warmup=0, adaptive=True, is_open=True)
    now = 0.0
    timer = PeriodTimer(AdaptivePolicy(schedule, FOUR, (1, 1, 1, 1)), 0.1, lambda: now)
    record = SimpleNamespace(period=Period(even=0.0, sized=40.0, wait=0.0))
    timer.note_commit(SimpleNamespace(record=record, delay=None))
    times = []
    for number in range(8):
        while timer.gap(number, 0, STEP) > 1:
            now += STEP
        now += 6 if number == 1 else 0
        timer.note_snapshot(SimpleNamespace(round=number, began=now, step_seconds=STEP))
        times.append(now)
    assert times == pytest.approx([10, 26, 34, 42, 50, 60, 70, 80], abs=0.1)


@pytest.mark.parametrize(
    ("closer", "trains", "delay"),
    [
        (Capacity(uplink=1, step=1e-4), True, 1),  # for its update, and not for whole versions
        (Capacity(arithmetic=2, step=1e-4), True, 2),  # that includes what a learner computes
        (Capacity(arithmetic=2), False, 2.5),
    ],
)
def test_the_plan_counts_only_the_time_that_a_commit_really_waits(closer, trains, delay):
    thin = replace(FOUR, stored=12, keeps_delta=True, in_flight=1)
    learners = {"b": Capacity(arithmetic=0.5, step=1e-4)} | ({"a": closer} if trains else {})
    closing = limits(thin, closer, "a", trains=trains, merges=len(learners))
    choice = choose(thin, learners, closing, shortest=None)
    assert choice.delay.seconds == pytest.approx(4 * delay, rel=0.01)
