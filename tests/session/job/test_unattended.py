"""Whatever strikes a job, a node that succeeds has its model, and one that fails has saved it."""

import math
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file
from tests.session.job.faults import IMPATIENT, PATIENT, STORE_FAULTS, Unreliable, leave_quickly

import gradientmail as gm

EPOCHS = 4
BATCHES = 50
STEPS = EPOCHS * BATCHES


@dataclass(frozen=True)
class Accident:
    fault: str
    begins: int
    """The step of the job at which it strikes."""
    lasts: float = math.inf
    """In steps of the first node. What is left at its last step passes while it closes."""
    nodes: int = 1
    is_fine_tuning: bool = False


accidents = st.builds(
    Accident,
    fault=st.sampled_from([*STORE_FAULTS, "nan"]),
    begins=st.integers(1, STEPS - 1),
    lasts=st.just(math.inf) | st.integers(1, 2 * STEPS),
    nodes=st.integers(1, 3),
    is_fine_tuning=st.booleans(),
)


@dataclass
class Node:
    """The README's loop, with a model in which each step adds 1 to every weight."""

    name: str
    folder: Path
    model: torch.nn.Module = field(
        default_factory=lambda: torch.nn.ParameterList(torch.zeros(3) for _ in range(2))
    )
    saved: float = math.nan
    """The steps in the model that the script has saved last."""
    reached: float = 0.0
    """The steps in the model after its last optimizer step."""
    held: float = 0.0
    error: gm.TrainingIncomplete | None = None

    def train(self, store, before_step, joined, **options):
        optimizer = torch.optim.Adam(self.model.parameters(), lr=1.0)
        options |= {"optimizer": optimizer, "learner_id": self.name, "rescue_dir": self.folder}
        session = gm.Session(self.model, store, **options)
        loader = session.shard([torch.zeros(1)] * BATCHES)
        epochs = session.epochs(EPOCHS)
        assert session.learner_id == self.name
        joined()
        try:
            for _ in epochs:
                for _ in loader:
                    optimizer.zero_grad()
                    (-sum(self.model).sum()).backward()
                    before_step(self, session.global_step)
                    optimizer.step()
                    self.reached = steps_in(self.model.state_dict())
                    time.sleep(0.002)
                self.saved = steps_in(self.model.state_dict())
        except gm.TrainingIncomplete as error:
            self.error = error
            session.__exit__(type(error), error, None)
        self.held = session.samples_seen / session.algorithm.total_samples
        return self


def steps_in(weights):
    return torch.stack(list(weights.values())).mean().item()


def strike(accident, store, folder):
    """Run the job's nodes, and return them."""
    steps = dict.fromkeys("abc", -1)
    """By node, its steps since the accident began."""

    def before_step(node, step):
        if step >= accident.begins or steps[node.name] >= 0:
            steps[node.name] += 1
        if accident.fault == "nan":
            is_spoiled = steps[node.name] == 0 or (steps[node.name] > 0 and accident.lasts > STEPS)
            if is_spoiled:
                node.model[0].grad[0] = math.nan
        elif node.name == "a" and steps["a"] == 0:
            store.strike(accident.fault)
            store.recover(0.003 * accident.lasts)

    joined = threading.Barrier(accident.nodes, timeout=60)
    algorithm = gm.DiLoCo.auto(fine_tuning=accident.is_fine_tuning)

    def run(name):
        node = Node(name, folder)
        return node.train(store, before_step, joined.wait, algorithm=algorithm, **IMPATIENT)

    with ThreadPoolExecutor() as threads:
        return list(threads.map(run, "abc"[: accident.nodes]))


def check(accident, folder):
    store = Unreliable()
    nodes = strike(accident, store, folder)
    for node in nodes:
        if node.error is None:
            assert node.held >= 0.95, node
            assert node.saved >= 0.85 * STEPS / accident.nodes, node
            continue
        assert str(node.error.path) in str(node.error)
        rescued = steps_in(load_file(node.error.path))
        assert math.isfinite(rescued), node
        if accident.fault in STORE_FAULTS and accident.lasts == math.inf:
            assert rescued >= 0.9 * node.reached, node
    if accident.fault not in ("lost", "replaced") and all(node.error for node in nodes):
        store.recover()
        again = Node("a", folder).train(store, lambda *_: None, lambda: None, **PATIENT)
        assert again.error is None
        assert again.held >= 0.95, "the failure has closed the run"
    return nodes


@pytest.mark.timeout(1800)  # at full size, it runs 300 jobs
def test_a_node_succeeds_with_the_jobs_model_or_fails_with_its_weights_in_a_file(
    monkeypatch, sized, count
):
    leave_quickly(monkeypatch)

    @settings(max_examples=sized(5, 300), suppress_health_check=list(HealthCheck), database=None)
    @given(accidents)
    @example(Accident("full", 60, nodes=2))
    @example(Accident("outage", 30, lasts=150, nodes=2))
    @example(Accident("nan", 50))
    def holds(accident):
        with tempfile.TemporaryDirectory() as folder:
            nodes = check(accident, Path(folder))
        count("failed nodes of unattended jobs", sum(node.error is not None for node in nodes))
        count("unattended jobs", 1)

    holds()


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_store_that_is_back_before_the_end_does_no_harm(nodes, tmp_path, monkeypatch):
    leave_quickly(monkeypatch)
    monkeypatch.setitem(IMPATIENT, "lease_timeout", 60.0)
    accident = Accident("outage", 20, lasts=20, nodes=nodes, is_fine_tuning=True)
    assert [node.error for node in check(accident, tmp_path)] == [None] * nodes
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("carry", "kept"), [(None, 70), (0.5, 40), (0.25, 25)])
def test_the_default_carry_keeps_the_steps_of_an_outage(carry, kept, monkeypatch, tmp_path, caplog):
    caplog.set_level("INFO", "gradientmail")
    leave_quickly(monkeypatch)
    store = Unreliable()
    algorithm = gm.DiLoCo(
        10, 1, outer_lr=1.0, outer_momentum=0.0, quorum_size=2, sync_warmup=0, momentum_warmup=0
    )
    models = [torch.nn.ParameterList([torch.zeros(3)]) for _ in range(2)]
    options = {"algorithm": algorithm, "carry": carry, "rescue_dir": tmp_path, **PATIENT}
    with (
        suppress(InterruptedError),
        gm.Session(models[0], store, learner_id="a", **options) as a,
        gm.Session(models[1], store, learner_id="b", **options) as b,
    ):
        store.strike("outage")
        for _ in range(70):
            for model, session in zip(models, (a, b), strict=True):
                model[0].data.add_(1)
                session.step(samples=1)
        failed = store.failed
        while store.failed < failed + 20:  # so that both nodes see the outage at this step
            time.sleep(0.01)
        store.recover()
        while a.rounds_seen < 0:
            a.step(samples=1)
            time.sleep(0.01)
        reached = steps_in(models[0].state_dict())
        raise InterruptedError  # or each would wait for the other's last round
    assert reached == pytest.approx(kept)
    assert ("carry=" in caplog.text) == (kept == 70)
