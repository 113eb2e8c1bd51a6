"""Whatever strikes the nodes of a loop, a finished run holds every example in every fragment."""

import pytest
from tests.sizes import full_size
from tests.whole_job import oracle


def pytest_generate_tests(metafunc):
    if "seed" in metafunc.fixturenames:
        count = metafunc.config.getoption("--schedules")
        metafunc.parametrize("seed", range(count) if count else [11, *full_size(1, 3, 4, 12)])


@pytest.mark.parametrize("driver", [oracle.epochs, *full_size(oracle.batches, oracle.steps)])
def test_a_run_is_finished_only_with_every_example(driver, seed, tmp_path):
    oracle.check(driver, tmp_path, seed)


@pytest.mark.parametrize(
    "job", [oracle.BUFFERED, *full_size(oracle.STREAM, oracle.BUCKETS)], ids=str
)
def test_so_it_is_with_buffers_and_other_orders_of_data(job, seed, tmp_path):
    oracle.check(oracle.epochs, tmp_path, seed, job=job)


@pytest.mark.parametrize("job", [oracle.STREAM, oracle.BUCKETS], ids=str)
@pytest.mark.parametrize("driver", [oracle.epochs, *full_size(oracle.batches)])
def test_unequal_batch_sizes_leave_out_no_example(driver, job, tmp_path):
    oracle.check(driver, tmp_path, 0, plan=({"a": 2, "b": 3}, []), job=job)


@pytest.mark.full_size
@pytest.mark.parametrize("seconds", [2.0, 1000.0])
def test_a_store_that_refuses_the_buffers_gives_no_old_ones(seconds, tmp_path):
    plan = {"a": 2, "b": 2}, [oracle.Strike(0.3, 0.0, "full", "all", seconds)]
    oracle.check(oracle.epochs, tmp_path, 0, plan=plan, job=oracle.BUFFERED)


@pytest.mark.parametrize("driver", [oracle.batches, *full_size(oracle.epochs)])
def test_a_calm_run_repeats_next_to_nothing(driver, tmp_path):
    assert oracle.check(driver, tmp_path, 0, plan=({"a": 2, "b": 3}, [])) < 0.03


@pytest.mark.full_size
@pytest.mark.parametrize(("kind", "node"), [("kill", "a"), ("kill", "b"), ("restart", "a")])
def test_a_kill_costs_few_repeats(kind, node, tmp_path):
    """One of the two nodes is the aggregator."""
    strikes = [oracle.Strike(0.5, 0.0, kind, node, 0.0)]
    assert oracle.check(oracle.epochs, tmp_path, 0, plan=({"a": 2, "b": 2}, strikes)) < 0.25
