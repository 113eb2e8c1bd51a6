"""A run without a commit, another node and a parent is created anew by the next attempt."""

import asyncio
import json
import logging
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.forked import Forked
from tests.session.job.test_one_job import Job

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.core.exchange import layout, node_ids
from gradientmail.features.admission.keys import job_mark_key
from gradientmail.features.model_state.keys import MODEL_FILES
from gradientmail.node import failed_attempt

RARE_ROUNDS = gm.DiLoCo(sync_every=1000, fragments=1)


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def join(value, size=2, **options):
    """Return a session, and its model's weights, which begin as ``value``."""
    weights = np.full(size, value, np.float32)
    options = {"algorithm": RARE_ROUNDS, "learner_id": f"n{value}", "poll_interval": 0.01} | options
    return gm.Session({"w": weights}, "run", **options), weights


def fail(value):
    with pytest.raises(IndexError), join(value)[0] as session:  # noqa: PT012
        session.step(samples=1)
        raise IndexError


def held(value, **options):
    session, weights = join(value, **options)
    session.close()
    return weights.tolist()


def test_the_next_attempt_has_its_own_weights_shapes_and_options():
    fail(1)
    Path("run", MODEL_FILES).write_bytes(b"the first attempt's")
    Path("run/starts/notes.txt").write_text("the user's")
    assert held(2) == [2, 2]
    assert held(3, size=3, algorithm=gm.DiLoCo(sync_every=7, fragments=1)) == [3, 3, 3]
    assert not Path("run", MODEL_FILES).exists()
    assert Path("run/starts/notes.txt").exists()
    assert main(["verify", "run"]) == 0


def test_an_attempt_fixes_neither_the_length_nor_the_settings_nor_the_data():
    with pytest.raises(IndexError):
        Job(labels=(7, 8, 9), rows=range(100), frozen_seed=1).run(learner_id="attempt")
    job = Job(rate=0.1, epochs=3)
    job.run(4)
    with pytest.raises(gm.RunConfigMismatch, match=r"(?s)2 here, and 3.*0\.01 here, and 0\.1 in"):
        Job().run()
    job.run()
    assert json.loads(Path("run/manifest.json").read_text())["algorithm"]["total_samples"] == 288


def test_a_run_with_a_live_node_stays():
    with join(1)[0]:
        assert held(2) == [1, 1]


def test_a_run_with_a_commit_stays():
    often = gm.DiLoCo(sync_every=1, fragments=1, overlap_steps=0)
    with join(1, algorithm=often)[0] as session:
        session.step(samples=1)
    assert held(2, algorithm=often) == [1, 1]


def test_a_run_stays_if_a_checkpoint_holds_its_training():
    session, weights = join(1)
    with pytest.raises(IndexError), session:  # noqa: PT012
        weights += 5
        session.step(samples=1)
        state = session.state_dict()
        raise IndexError
    session, weights = join(2)
    with session:
        session.load_state_dict(state)
        assert weights.tolist() == [6, 6]


def die(folder):
    os.chdir(folder)
    session, _ = join(1, learner_id=None)
    session.step(samples=1)
    os._exit(9)


def test_a_killed_process_of_this_machine_is_no_other_node(tmp_path):
    with Forked(die, tmp_path) as process:
        assert process.wait() == 9
    assert list(Path("run", layout.LEASES).glob("*/*"))
    assert held(2) == [2, 2]


@pytest.mark.parametrize("_repetition", range(3))
def test_nodes_that_start_together_create_one_new_run(_repetition):
    fail(1)
    together = threading.Barrier(4, timeout=60)

    def start(value):
        together.wait()
        session, weights = join(value)
        with session:
            together.wait()
        return weights[0]

    with ThreadPoolExecutor(4) as threads:
        [value] = set(threads.map(start, (2, 3, 4, 5)))
    assert value != 1


def test_a_node_that_dies_while_it_removes_the_run_blocks_no_other(monkeypatch):
    fail(1)
    store = gm.open_mailbox("run")
    run_id = asyncio.run(failed_attempt.Exchange(store).manifest()).run_id
    asyncio.run(store.put_if_absent(job_mark_key(run_id, "removing-0"), b""))
    monkeypatch.setattr(failed_attempt, "TURN_SECONDS", 0.1)
    assert held(2) == [2, 2]


def linger(folder):
    os.chdir(folder)
    session, _ = join(1, learner_id="same")
    with session:
        Path("joined").touch()
        threading.Event().wait(120)


def test_a_live_process_with_this_nodes_name_keeps_its_run(tmp_path):
    with Forked(linger, tmp_path) as older:
        older.until(Path("joined").exists)
        assert held(2, learner_id="same") == [1, 1]


@pytest.mark.timeout(30)
def test_a_creator_joins_although_no_listing_shows_its_description_yet():
    class Lagging(gm.MemoryMailbox):
        async def list(self, prefix, /, *, after=""):
            keys = await super().list(prefix, after=after)
            return [key for key in keys if not key.startswith("starts/jobs/")]

    store = Lagging()
    gm.Session({"weights": np.zeros(2, np.float32)}, store, algorithm=RARE_ROUNDS).close()
    assert len(asyncio.run(gm.MemoryMailbox.list(store, "starts/jobs/"))) == 1


def test_a_join_that_replaces_the_weights_says_so(caplog):
    caplog.set_level(logging.INFO, "gradientmail")
    with join(1)[0]:
        held(1, learner_id="equal")
        assert "weights were replaced" not in caplog.text
        held(2)
        assert "weights were replaced" in caplog.text


def train_epochs(value, epochs, *, fails=False, is_trained=lambda _: True, **options):
    """Return the weight with which the last epoch has begun, and the number of steps."""
    model = torch.nn.Linear(1, 1, bias=False)
    model.weight.data.fill_(value)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    steps = 0
    with gm.Session(model, "run", optimizer=optimizer, poll_interval=0.01, **options) as session:
        loader = session.shard(torch.utils.data.DataLoader(torch.ones(4, 1), 1))
        for epoch in session.epochs(epochs):
            first = model.weight.item()
            with torch.set_grad_enabled(is_trained(epoch)):
                for inputs in loader:
                    if fails:
                        raise IndexError
                    if is_trained(epoch):
                        model(inputs).sum().backward()
                        optimizer.step()
                        steps += 1
    return first, steps


def test_an_unnamed_retry_in_mid_job_does_not_silently_get_the_old_weights(monkeypatch):
    with monkeypatch.context() as other_process:
        other_process.setattr(node_ids, "_random_digits", lambda: "0" * 8)
        with pytest.raises(IndexError):
            train_epochs(1, range(4, 5), fails=True)
    with pytest.raises(gm.RunConfigMismatch, match="give this node a name"):
        train_epochs(7, range(4, 5))
    assert train_epochs(7, range(4, 5), learner_id="b") == (1, 4)


def test_a_lone_node_does_not_make_up_for_an_epoch_in_which_its_script_only_evaluates():
    _, steps = train_epochs(1, 3, is_trained=lambda epoch: epoch > 0)
    assert steps == 8


def test_an_attempt_at_a_forks_new_job_fixes_nothing_but_the_forked_weights():
    often = gm.DiLoCo(sync_every=1, fragments=1, overlap_steps=0)
    with join(1, algorithm=often)[0] as session:
        session.step(samples=1)
    Path("run").rename("parent")
    assert main(["fork", "parent", "run", "--new-job"]) == 0
    with pytest.raises(IndexError), join(2, algorithm=gm.DiLoCo.auto(total_samples=5))[0]:
        raise IndexError
    session, weights = join(3, algorithm=gm.DiLoCo.auto(total_samples=1))
    with session:
        assert weights.tolist() == [1, 1]
        session.step(samples=1)
    assert session.progress == 1
    assert main(["verify", "run"]) == 0
