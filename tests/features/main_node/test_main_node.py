"""``Session.is_main``: one node of a run writes its outputs, and the final model last."""

import asyncio
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.forked import PATIENCE, Forked
from tests.session.models import QUICK, net, together
from torch.utils.data import DataLoader, TensorDataset

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.layout import round_key
from gradientmail.errors import MailboxRefused
from gradientmail.features.main_node.keys import MAIN

pytestmark = pytest.mark.usefixtures("patient_sessions")


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Node:
    """A session that the test steps by hand."""

    def __init__(self, name, total=None, mailbox="run", **options):
        self.weights = {"w": np.zeros(4, np.float32)}
        algorithm = gm.DiLoCo.auto(sync_every=2, total_samples=total)
        options = QUICK | {"callbacks": (), "rescue_dir": None} | options
        self.session = gm.Session(
            self.weights, mailbox, algorithm=algorithm, learner_id=name, **options
        )

    def step(self):
        self.weights["w"] += 1
        self.session.step(samples=1)
        time.sleep(0.002)

    def train_until(self, is_done):
        deadline = time.monotonic() + PATIENCE
        while not is_done():
            assert time.monotonic() < deadline, "it never happened"
            self.step()

    def finish(self):
        self.train_until(lambda: self.session.stopping)
        self.session.close()


@pytest.fixture
def join():
    with ExitStack() as sessions:

        def join(*arguments, **options):
            node = Node(*arguments, **options)
            sessions.callback(node.session.__exit__, KeyboardInterrupt, None, None)
            return node

        yield join


def test_nodes_in_one_folder_save_once_an_epoch_and_the_final_model_last():
    gate = threading.Barrier(3)
    models = {name: net() for name in "abc"}
    inputs = torch.randn(600, 4)
    saves = []

    def node(name):
        model = models[name]
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        session = gm.Session(model, "run", optimizer=optimizer, learner_id=name, **QUICK)
        loader = session.shard(DataLoader(TensorDataset(inputs), 4))
        gate.wait()
        for epoch in session.epochs(3):
            for (batch,) in loader:
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
                time.sleep(0.01)
            if session.is_main:
                torch.save(model.state_dict(), "model.tmp")
                Path("model.tmp").replace("model.pt")
                saves.append(epoch)

    together(*(lambda name=name: node(name) for name in models))
    assert saves == sorted(set(saves))
    assert saves[-1] == 2
    assert len(saves) > 1
    for model in models.values():
        torch.testing.assert_close(torch.load("model.pt"), model.state_dict(), rtol=0, atol=0)
    assert main(["verify", "run"]) == 0
    assert main(["delete", "run", "--yes"]) == 0
    assert not any(path.is_file() for path in Path("run").rglob("*"))


def test_a_late_node_takes_the_role_only_once_the_first_has_left(join):
    first = join("z")
    assert first.session.is_main
    late = join("a")
    assert (first.session.is_main, late.session.is_main) == (True, False)
    first.session.close()
    late.train_until(lambda: late.session.is_main and late.session.rounds_seen > 2)
    assert not first.session.is_main
    late.session.close()
    assert late.session.is_main  # the last to leave an unfinished run


def test_a_script_that_never_asks_stores_nothing(join):
    join("a", total=10).finish()
    assert not Path("run", MAIN).exists()


def test_a_removed_node_loses_the_role(join):
    first, second = join("a"), join("b")
    assert first.session.is_main
    assert main(["stop", "run", "--node", "a"]) == 0
    second.train_until(lambda: second.session.is_main and not first.session.is_main)


def test_a_restart_takes_the_role_from_the_process_that_it_replaces(join):
    first = join("a")
    assert first.session.is_main
    assert join("a").session.is_main
    deadline = time.monotonic() + PATIENCE
    while first.session.is_main:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def hold_the_role():
    node = Node("killed", total=40, lease_timeout=2)
    for _ in range(8):  # with a slow first round, more steps would finish the job
        node.step()
    deadline = time.monotonic() + PATIENCE
    while not asyncio.run(node.session._worker.store.get(round_key(0))):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    print(node.session.is_main, flush=True)
    time.sleep(PATIENCE)


@pytest.mark.parametrize("where", ["this machine", "another machine"])
def test_the_final_model_is_saved_although_the_main_node_was_killed(join, monkeypatch, where):
    options = {"lease_timeout": 600}
    if where == "another machine":
        options = {"lease_timeout": 2}
        monkeypatch.setattr("gradientmail.features.main_node.role.was_killed", lambda _: False)
    with Forked(hold_the_role) as killed:
        assert killed.until(lambda: killed.stdout.split()) == ["True"]  # noqa: PLW0108 - a property
        node = join("b", total=40, **options)
        assert not node.session.is_main
    node.finish()
    assert node.session.is_main


def test_a_slow_main_node_keeps_the_role_at_the_end(join):
    """Otherwise the earlier model that it is saving would land on top of the final one."""
    slow, quick = join("slow", total=40), join("quick", total=40)
    assert slow.session.is_main
    quick.finish()
    assert not quick.session.is_main
    slow.finish()
    assert slow.session.is_main


def test_a_node_without_the_final_model_does_not_get_the_role(join):
    early, last = join("early", total=40), join("last", total=40)
    early.session.close()
    last.finish()
    assert (early.session.is_main, last.session.is_main) == (False, True)


def test_one_of_the_nodes_that_start_after_the_end_repeats_the_save(join):
    first = join("a", total=10)
    first.finish()
    assert first.session.is_main
    late = [join(name, total=10, restart=True) for name in "bc"]
    assert [node.session.is_main for node in late] == [False, False]
    for node in late:
        node.session.close()
    assert [node.session.is_main for node in late] == [True, False]


class WithoutTerms(gm.MemoryMailbox):
    async def put_if_absent(self, key, data):
        if key.startswith(MAIN):
            raise MailboxRefused("no")
        return await super().put_if_absent(key, data)


def test_the_final_model_is_saved_if_the_mailbox_fails(join, caplog):
    node = join("a", total=10, mailbox=WithoutTerms())
    node.finish()
    assert node.session.is_main
    assert "cannot tell which is the main node" in caplog.text


def test_a_damaged_term_is_succeeded(join):
    first = join("a")
    assert first.session.is_main
    (term,) = Path("run", MAIN).rglob("*.json")
    first.session.close()
    term.unlink()
    term.write_text("damaged")
    assert join("b").session.is_main


def test_asking_before_the_loop_raises_and_creates_no_run():
    model = net()
    session = gm.Session(model, "run", optimizer=torch.optim.SGD(model.parameters()))
    with pytest.raises(RuntimeError, match="where the script saves"):
        _ = session.is_main
    assert not Path("run", layout.MANIFEST).exists()
    assert [session.is_main for _ in session.steps(1, every=())] == [True]
