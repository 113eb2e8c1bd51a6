"""When a trainer that stops short of the job has left out steps itself, and the run lost none."""

from types import SimpleNamespace

import pytest

import gradientmail as gm
from gradientmail.features.job.state import RunState
from gradientmail.session.job.job_worker import JoinResult
from gradientmail.session.job.plan import JobPlan
from gradientmail.session.job.progress import JobProgress

STEPS = 48


@pytest.mark.parametrize(
    ("live_at_join", "own_steps", "reported_steps", "has_left_out"),
    [
        (1, 40, 40, True),
        (1, 48, 48, False),
        (1, 47, 47.8, False),  # the run's progress was ahead, and has ended an epoch a step early
        (2, 40, 40, False),  # the other node held the rest of the data, and has died
    ],
)
def test_only_a_lone_node_that_ends_short_has_left_out_steps(
    live_at_join, own_steps, reported_steps, has_left_out
):
    worker = SimpleNamespace(run_state=RunState(live=live_at_join, progress=0.0))
    joined = JoinResult("a", gm.DiLoCo.auto(total_samples=4 * STEPS), 1.0, None, 0)
    job = JobProgress(worker, joined, JobPlan(count="trainer", steps=STEPS, step_samples=4))
    worker.run_state = RunState(progress=reported_steps / STEPS)
    for _ in range(own_steps):
        job.add_step(4)
    assert job.has_left_out_steps == has_left_out
