"""What a round takes from the training loop."""

import pytest

from gradientmail.learner.step_time import LoopMeter


@pytest.mark.parametrize(
    ("cpu", "background", "lost"),
    [
        pytest.param(1.0, 0.5, 0.0, id="never stalls"),
        pytest.param(0.0, 0.5, 0.0, id="waits for a device"),
        pytest.param(0.9, 0.5, 0.18, id="stalls beside the background"),
        pytest.param(0.5, 0.02, 0.01, id="stalls for its data"),
        pytest.param(-3.0, 0.5, 0.0, id="changes its thread"),
    ],
)
def test_the_overhead_of_a_round_of_a_second(cpu, background, lost):
    meter = LoopMeter()
    for step in range(6):
        load = meter.mark(step, in_step=0.03 * step, wall=step, cpu=cpu * step)
    assert load.overhead(background) == pytest.approx(0.03 + lost)
