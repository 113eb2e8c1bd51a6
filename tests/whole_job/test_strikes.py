"""Whatever strikes the nodes of a loop, a finished run holds every example in every fragment."""

import pytest
from tests.sizes import full_size
from tests.whole_job import oracle


def pytest_generate_tests(metafunc):
    if "seed" in metafunc.fixturenames:
        count = metafunc.config.getoption("--schedules")
        metafunc.parametrize("seed", range(count) if count else [11, *full_size(1, 3, 4, 12)])


@pytest.mark.parametrize("driver", [oracle.epochs, *full_size(oracle.batches)])
def test_a_run_is_finished_only_with_every_example(driver, seed, tmp_path):
    oracle.check(driver, tmp_path, seed)


@pytest.mark.parametrize("driver", [oracle.batches, *full_size(oracle.epochs)])
def test_a_calm_run_repeats_next_to_nothing(driver, tmp_path):
    assert oracle.check(driver, tmp_path, 0, plan=({"a": 2, "b": 3}, [])) < 0.03


@pytest.mark.full_size
@pytest.mark.parametrize(("kind", "node"), [("kill", "a"), ("kill", "b"), ("restart", "a")])
def test_a_kill_costs_few_repeats(kind, node, tmp_path):
    """One of the two nodes is the aggregator."""
    strikes = [oracle.Strike(0.5, 0.0, kind, node, 0.0)]
    assert oracle.check(oracle.epochs, tmp_path, 0, plan=({"a": 2, "b": 2}, strikes)) < 0.25
