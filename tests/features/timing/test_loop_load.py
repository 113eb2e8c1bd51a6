"""What a round takes from the training loop."""

import time

import pytest
from tests.features.timing.test_period import Fleet, link

from gradientmail.features.timing.loop_load import LoopCosts, LoopMeter
from gradientmail.utils.lanes import Lanes


@pytest.mark.parametrize(
    ("cpu", "background", "lost"),
    [
        pytest.param(1.0, 0.5, 0.0, id="never stalls"),
        pytest.param(0.0, 0.5, 0.0, id="waits for a device"),
        pytest.param(0.9, 0.5, 0.18, id="stalls beside the background"),
        pytest.param(0.5, 0.02, 0.02, id="stalls for its data"),
        pytest.param(-3.0, 0.5, 0.0, id="changes its thread"),
    ],
)
def test_the_overhead_counts_only_stalls_that_background_work_explains(cpu, background, lost):
    meter = LoopMeter()
    for step in range(6):
        load = meter.mark(step, in_step=0.03 * step, wall=step, cpu=cpu * step)
    assert load.overhead(background) == pytest.approx(0.03 + lost)


@pytest.mark.parametrize("loops_per_core", [2, 4, 8])
def test_a_loop_that_waits_for_a_core_loses_the_same_share_however_busy_the_host_is(loops_per_core):
    """In a round, each loop computes for 0.9 s, and its background for 0.1 s."""
    meter = LoopMeter()
    for step in range(6):
        wall = loops_per_core * step
        load = meter.mark(step, in_step=0, wall=wall, cpu=0.9 * step, queued=wall - 0.9 * step)
    assert load.stall(0.1 * loops_per_core) / loops_per_core == pytest.approx(0.1)


def test_the_cpu_time_of_requests_counts_as_background_work():
    def compute():
        began = time.thread_time()
        while time.thread_time() < began + 0.05:
            pass

    fleet = Fleet(link())
    fleet.run(0.1)
    costs = LoopCosts()
    costs.began_snapshot(fragments=1)
    lanes = Lanes(1, "store")
    lanes.submit(compute)
    lanes.submit(lanes.shutdown).result()
    costs.began_snapshot(fragments=1)
    assert costs.background_seconds >= 0.05
