"""Whatever strikes a run between its first request and its last, it ends with every example."""

import pytest
from tests.simulator.whole_runs import Plan, Strike, plan_of, problems_of
from tests.sizes import full_size

PLANS = {
    "nodes wait for a dead attempt": Plan(starts=(0.0, 3.0, 6.0), attempt="kill"),
    "a first node wakes during the upload": Plan(attempt="pause", wakes_at=39, upload_seconds=8.0),
    "a first node is killed with rescued weights": Plan(attempt="kill", is_mid_job=True),
    "a dedicated aggregator outlives an attempt": Plan(attempt="kill", has_merger=True),
    "an outage begins with the job": Plan(strikes=(Strike("a", 8, "outage", 8.0, among="joined"),)),
    "nodes wait for their quota": Plan(starts=(0.0, 0.0, 0.0), quota_used=850),
}


def pytest_generate_tests(metafunc):
    if "seed" in metafunc.fixturenames:
        count = metafunc.config.getoption("--schedules")
        metafunc.parametrize("seed", range(count or 8))


@pytest.mark.parametrize("name", PLANS)
def test_the_first_minutes_change_no_result(name):
    assert problems_of(PLANS[name]) == []


@pytest.mark.one_case
@pytest.mark.parametrize("kind", ["pause", "outage", "kill"])
@pytest.mark.parametrize("number", [23, *full_size(*range(1, 23), *range(24, 45))])
def test_the_node_that_replaces_an_attempt_may_stall_at_any_request(kind, number):
    """At request 23 it deletes the attempt's objects, whose keys the next run uses too."""
    strike = Strike("a", number, kind, seconds=75.0, is_after=kind != "outage")
    plan = Plan(starts=(0.0, 3.0), examples=6, attempt="kill", strikes=(strike,))
    assert problems_of(plan) == []


def test_a_random_life_ends_with_every_example(seed):
    assert problems_of(plan_of(seed)) == []


def test_a_plan_repeats_exactly():
    first, second = [], []
    problems_of(PLANS["nodes wait for a dead attempt"], first.append)
    problems_of(PLANS["nodes wait for a dead attempt"], second.append)
    assert first == second
