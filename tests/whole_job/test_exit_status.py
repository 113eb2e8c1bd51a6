"""A process that leaves a job unfinished exits with a failure, once its script has ended."""

import multiprocessing
import signal
import subprocess
import sys
import time

import pytest
import torch
from tests.forked import Forked
from tests.whole_job.oracle import command
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.session.lookup import run_id_in

STEPS = 400


def over_epochs(session):
    loader = session.shard(DataLoader(range(STEPS)))
    for _ in session.epochs(1):
        yield from loader


def over_steps(session):
    return session.steps(STEPS, every=())


def train(run, loop, at_fifth_step=lambda session, run: None, pause=0.02, **options):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    options |= {"optimizer": optimizer, "stop_on": [signal.SIGTERM], "learner_id": "a"}
    with gm.Session(model, run, **options) as session:
        for step, _ in enumerate(loop(session)):
            time.sleep(pause)
            model(torch.ones(2)).backward()
            optimizer.step()
            if step == 4 and at_fifth_step(session, run) == "break":
                break
    print("saved")


def stop(session, run):
    assert command(run, "stop")[0] == 0


def preempt(session, run):
    signal.raise_signal(signal.SIGTERM)


def leave(session, run):
    return "break"


def end(session, run):
    session.end_run()


@pytest.mark.parametrize(
    ("loop", "event", "status"),
    [
        (over_epochs, stop, 4),
        (over_steps, stop, 4),
        (over_steps, preempt, 143),
        (over_steps, leave, 0),
        (over_steps, end, 0),
    ],
)
def test_only_the_script_itself_ends_a_job_early_with_0(loop, event, status, tmp_path):
    with Forked(train, tmp_path / "run", loop, event) as node:
        assert node.wait() == status
        assert node.stdout == "saved\n"


def allowed(run):
    train(run, over_steps, preempt, allow_unfinished=True)


def resumed(run):
    train(run, over_steps, stop)
    train(run, over_steps, pause=0)


def resumed_after_signal(run):
    train(run, over_steps, preempt)
    train(run, over_steps, pause=0)


def failing(run):
    train(run, over_steps, preempt)
    raise ZeroDivisionError


@pytest.mark.parametrize(
    ("script", "status"), [(allowed, 0), (resumed, 0), (resumed_after_signal, 0), (failing, 1)]
)
def test_what_the_script_does_besides_can_change_the_status(script, status, tmp_path):
    with Forked(script, tmp_path / "run") as node:
        assert node.wait() == status


def stages(run, options):
    train(run / "first", over_steps, preempt, **options)
    train(run / "second", over_steps, pause=0)


@pytest.mark.parametrize(("options", "status"), [({}, 143), ({"allow_unfinished": True}, 0)])
def test_after_a_signal_no_second_stage_begins_with_half_a_first(options, status, tmp_path):
    with Forked(stages, tmp_path, options) as node:
        assert node.wait() == status
    assert (run_id_in(tmp_path / "second") is not None) == (status == 0)


def reporting(run, results):
    train(run, over_steps, preempt)
    results.put(bytes(1_000_000))  # more than a pipe holds


def test_a_child_that_fails_still_delivers_its_result(tmp_path):
    results = multiprocessing.get_context("forkserver").Queue()
    with Forked(reporting, tmp_path / "run", results) as node:
        assert len(results.get(timeout=60)) == 1_000_000
        assert node.wait() == 143


@pytest.mark.parametrize(
    ("length", "closing", "status"),
    [(1000, "session.close()", 143), (1000, "", 143), (None, "session.close()", 0)],
)
def test_a_program_that_counts_its_own_steps_fails_only_with_a_length(
    length, closing, status, tmp_path
):
    program = f"""if True:
        import signal, numpy as np, gradientmail as gm
        algorithm = gm.DiLoCo.auto(total_samples={length})
        session = gm.Session({{"w": np.zeros(4, "f")}}, "run", algorithm=algorithm, stop_on=[15])
        while not session.stopping:
            session.step(samples=1)
            signal.raise_signal(15)
        {closing}
        print("saved")
    """
    arguments = [sys.executable, "-c", program]
    ended = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (status, "saved\n"), ended.stderr
