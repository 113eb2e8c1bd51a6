"""A kernel outlives its cells: they are interrupted, fail, and are run again."""

import time
from pathlib import Path

import pytest
from tests.integrations.notebook_kernels import Kernel

import gradientmail as gm

SETUP = """
import os, time, torch
import gradientmail as gm

def new_session(address, **options):
    global model, optimizer, session, loader
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    session = gm.Session(model, address, optimizer=optimizer, **options)
    loader = session.shard(torch.utils.data.DataLoader(torch.randn(400, 4), batch_size=4))

def loop(steps=-1):
    for _ in session.epochs(2):
        for inputs in loader:
            if steps == 0:
                raise KeyboardInterrupt
            steps -= 1
            optimizer.zero_grad()
            model(inputs).pow(2).mean().backward()
            optimizer.step()
            time.sleep(0.005)
"""
SWEEP = """
from transformers import Trainer, TrainingArguments
from gradientmail.integrations.transformers import GradientMailCallback

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        self.steps_left -= 1
        assert self.steps_left, "a mistake in the cell"
        return {"loss": (super().forward(x)[:, 0] - labels).pow(2).mean()}

def train(address, rate, fails_at=-1, features=4):
    model = Model(features, 1)
    model.steps_left = fails_at
    data = [{"x": torch.ones(features) * n / 80, "labels": 1.0} for n in range(80)]
    arguments = TrainingArguments("out", learning_rate=rate, save_strategy="no", report_to=[])
    node = GradientMailCallback(address, total_samples="trainer", sweep=True, deal=False)
    Trainer(model, arguments, train_dataset=data, callbacks=[node]).train()
"""


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    with Kernel(tmp_path_factory.mktemp("kernel")) as started:
        started.run(SETUP)
        yield started


@pytest.fixture
def address(tmp_path):
    return str(tmp_path / "run")


def interrupted(kernel, address):
    cell = kernel.start(f"new_session({address!r}, lease_every=0.2); loop(steps=40)")
    assert "KeyboardInterrupt" in kernel.finish(cell)
    return cell


def heartbeats(address):
    return list(Path(address).glob("leases/*/*"))


def test_another_node_finishes_the_job_and_the_old_cell_prints_no_more(kernel, address):
    cell = interrupted(kernel, address)
    printed = kernel.text(cell)
    kernel.run("session.progress")
    assert heartbeats(address) == []
    exec(f"{SETUP}\nnew_session({address!r}); loop()", {})
    assert gm.status(address).is_finished
    assert kernel.text(cell) == printed


def test_the_loop_continues_when_it_is_run_again(kernel, address):
    interrupted(kernel, address)
    assert heartbeats(address) == []
    kernel.finish(kernel.start("loop(steps=40)"))
    kernel.run("loop()")
    status = gm.status(address)
    assert (status.is_finished, status.problems) == (True, [])
    kernel.run(f"kept = model.weight.clone(); gm.align(model, {address!r})")
    assert kernel.run("torch.equal(kept, model.weight)") == "True"


def test_a_new_model_takes_the_place_without_a_complaint(kernel, address):
    cell = interrupted(kernel, address)
    printed = kernel.text(cell)
    again = kernel.run(f"new_session({address!r}); loop()")
    assert gm.status(address).is_finished
    assert "learner_id" not in again
    assert kernel.text(cell) == printed


@pytest.mark.parametrize(
    "code", ["gm.delete({!r})", "import sys\n!{{sys.executable}} -m gradientmail delete -y {}"]
)
def test_delete_does_not_wait_for_the_interrupted_node(kernel, address, code):
    interrupted(kernel, address)
    assert "heartbeat" not in kernel.run(code.format(address))
    kernel.run(f"new_session({address!r} + '-next'); loop()")
    assert not Path(address).exists()


def test_a_mistake_in_another_cell_leaves_the_node_in_the_run(kernel, address):
    kernel.run(f"kept = gm.Session(torch.nn.Linear(2, 2), {address!r})")
    assert "NameError" in kernel.finish(kernel.start("mistake"))
    kernel.run(f"new_session({address!r} + '-next'); loop()")
    assert heartbeats(address)
    kernel.run("kept.step(samples=1); kept.close()")


def test_the_stop_button_pauses_a_session_that_counts_its_own_steps(kernel, address):
    kernel.run(f"kept = gm.Session(torch.nn.Linear(2, 2), {address!r})")
    cell = kernel.start("while True: kept.step(samples=1); time.sleep(0.01)")
    while not list(Path(address).glob("rounds/*")):
        time.sleep(0.05)
    kernel.interrupt()
    kernel.finish(cell)
    assert heartbeats(address) == []
    kernel.run(f"while len(os.listdir({address!r} + '/rounds')) < 20: kept.step(samples=1)")
    assert heartbeats(address)
    kernel.run("kept.close()")


def trials(address):
    return [summary.state for summary in gm.list(address).values()]


def test_a_failed_cell_passes_its_finished_trials_when_it_is_run_again(kernel, address):
    kernel.run(SWEEP)
    cell = f"train({address!r}, 1e-2); train({address!r}, 1e-3, fails_at=STEP)"
    assert "a mistake in the cell" in kernel.finish(kernel.start(cell.replace("STEP", "20")))
    kernel.run(cell.replace("STEP", "-1"))
    assert trials(address) == ["finished"] * 2
    kernel.run(f"train({address!r}, 1e-2)")  # its code may differ, so it must not get the old model
    assert trials(address) == ["finished"] * 3


def test_a_training_that_only_looks_like_a_trial_gets_its_own_at_the_next_try(kernel, address):
    kernel.run(SWEEP)
    kernel.finish(kernel.start(f"train({address!r}, 1e-2); mistake"))
    cell = f"train({address!r}, 1e-2, features=5)"
    assert "run the cell again" in kernel.finish(kernel.start(cell))
    kernel.run(cell)
    assert trials(address) == ["finished"] * 2
