"""A job that the run lacks never ends well, and a healthy one never fails."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from tests.forked import Forked
from tests.session.job.faults import IMPATIENT, Unreliable, leave_quickly
from tests.whole_job.oracle import command, held, is_finished
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.core.exchange import layout

STEPS = 100


def new_model():
    return {f"tensor{number}": np.zeros(STEPS, "f") for number in range(8)}


def train(model, session, steps, seconds=0.0):
    for step in steps:
        time.sleep(seconds)
        for tensor in model.values():
            tensor[step] += 0.001
        session.step(samples=1)


def in_run(mailbox):
    model = new_model()
    gm.align(model, mailbox)
    return held(model)


class FailsAgain(Unreliable):
    """After ``rounds_left`` more commits, it takes no more writes."""

    rounds_left = None

    async def around(self, call, act):
        result = await super().around(call, act)
        if self.rounds_left and call.operation == "put_if_absent" and result is True:
            is_round = call.key.startswith("rounds/") and call.key[7].isdigit()
            self.rounds_left -= is_round
            self.fault = None if self.rounds_left else "outage"
        return result


def test_a_second_outage_while_closing_leaves_the_training_in_the_model(monkeypatch, tmp_path):
    leave_quickly(monkeypatch)
    model = new_model()
    store = FailsAgain()
    algorithm = gm.DiLoCo.auto(total_samples=STEPS, fragments=8, sync_every=8)
    session = gm.Session(model, store, algorithm=algorithm, rescue_dir=tmp_path, **IMPATIENT)
    train(model, session, range(10), 0.01)
    store.fault = "outage"
    train(model, session, range(10, STEPS - 1))
    store.rounds_left = 4
    store.fault = None

    def finish():
        train(model, session, [STEPS - 1])
        session.close()

    with pytest.raises(gm.TrainingIncomplete) as raised:
        finish()
    assert len(in_run(store.inner)) < STEPS / 2
    assert len(held(model)) == len(held(load_file(raised.value.path))) == STEPS


def test_a_script_that_never_calls_step_keeps_its_training(tmp_path):
    model = new_model()
    with (
        suppress(gm.TrainingIncomplete),
        gm.Session(model, gm.MemoryMailbox(), rescue_dir=tmp_path),
    ):
        for tensor in model.values():
            tensor.fill(1)
    assert len(held(model)) == STEPS


@pytest.mark.parametrize("fused", [False, True])
def test_a_scaler_that_skips_for_ever_leaves_the_run_open(fused, tmp_path):
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.AdamW(model.parameters(), fused=fused)
    scaler = torch.amp.GradScaler("cpu")

    def program():
        with gm.Session(model, tmp_path / "run", optimizer=optimizer, rescue_dir=tmp_path) as run:
            loader = run.shard(DataLoader(torch.randn(100, 8), 2, shuffle=True))
            batches = (rows for _ in run.epochs(3) for rows in loader)
            for number, rows in enumerate(batches):
                loss = model(rows).square().mean() * (1.0 if number < 10 else torch.nan)
                optimizer.zero_grad()
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()

    with pytest.raises(gm.TrainingIncomplete, match="skipped 32 steps in a row"):
        program()
    assert not is_finished(tmp_path / "run")


def test_rescue_files_of_the_same_second_have_names_of_their_own(monkeypatch, tmp_path):
    leave_quickly(monkeypatch)
    monkeypatch.setattr("gradientmail.node.rescue.time.strftime", lambda *_: "now")
    paths = []
    for value in (1, 2):
        model = new_model()
        store = Unreliable()
        options = {"algorithm": gm.DiLoCo(4, 1), "learner_id": "a", "rescue_dir": tmp_path}
        session = gm.Session(model, store, **options, **IMPATIENT)
        store.strike("outage")
        train(model, session, [*range(50)] * value)
        with pytest.raises(gm.TrainingIncomplete) as raised:
            session.close()
        paths.append(raised.value.path)
    assert [load_file(path)["tensor0"][0] for path in paths] == pytest.approx([0.001, 0.002])


def test_align_refuses_a_mailbox_without_a_run(tmp_path):
    with pytest.raises(gm.ProtocolError, match="found no run"):
        gm.align(new_model(), tmp_path)


def test_verify_reports_a_run_that_has_ended_without_the_whole_job(tmp_path):
    for name, steps in (("whole", STEPS), ("short", STEPS // 2)):
        model = new_model()
        algorithm = gm.DiLoCo.auto(total_samples=STEPS)
        with gm.Session(model, tmp_path / name, algorithm=algorithm) as session:
            train(model, session, range(steps))
        assert command(tmp_path / name, "verify")[0] == 0

    def newest(name):
        rounds = (tmp_path / name / "rounds").glob("[0-9]*")
        return max(int(path.name.partition(".")[0]) for path in rounds)

    seal = tmp_path / "whole" / layout.round_key(newest("whole"))
    (tmp_path / "short" / layout.round_key(newest("short") + 1)).write_bytes(seal.read_bytes())
    status, report = command(tmp_path / "short", "verify")
    assert status == 1
    assert "not every fragment holds the whole job" in report


class Suspends(Unreliable):
    """Stops its process at the first write after ``is_armed``."""

    is_armed = False

    async def around(self, call, act):
        if self.is_armed and call.operation == "put_if_absent":
            self.is_armed = False
            await asyncio.sleep(0.3)
            print("stops", flush=True)
            os.kill(os.getpid(), signal.SIGSTOP)
            await asyncio.sleep(0.7)  # the link takes a moment to come back
        return await act()


def suspended_node(folder):
    model = new_model()
    store = Suspends(gm.FilesystemMailbox(folder / "run"))
    algorithm = gm.DiLoCo.auto(total_samples=STEPS, sync_every=64)
    options = {"lease_timeout": 4, "poll_interval": 0.1, "rescue_dir": folder}
    with gm.Session(model, store, algorithm=algorithm, **options) as session:
        train(model, session, range(STEPS - 1), 0.01)
        store.is_armed = True
        train(model, session, [STEPS - 1])


@pytest.mark.full_size
def test_a_node_that_is_suspended_while_closing_still_finishes(tmp_path):
    with Forked(suspended_node, tmp_path) as node:
        node.until(lambda: "stops" in node.stdout)
        time.sleep(15)
        node.send_signal(signal.SIGCONT)
        assert node.wait() == 0
    assert len(in_run(tmp_path / "run")) == STEPS


def evaluating_node(folder, name, seconds):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    options = {"learner_id": name, "lease_timeout": 3, "poll_interval": 0.1, "rescue_dir": folder}
    algorithm = gm.DiLoCo.auto(quorum_size=2)
    session = gm.Session(model, folder / "run", optimizer=optimizer, algorithm=algorithm, **options)
    loader = session.shard(DataLoader(range(60), 1, shuffle=True))
    for epoch in session.epochs(2):
        (folder / f"{name}.ready").touch()
        while len([*folder.glob("*.ready")]) < 2:
            time.sleep(0.01)
        for _ in loader:
            time.sleep(0.05)
            optimizer.zero_grad()
            model(torch.ones(2, 4)).square().mean().backward()
            optimizer.step()
        time.sleep(seconds if epoch == 0 else 0)


@pytest.mark.full_size
def test_a_long_evaluation_does_not_fail_the_node_that_waits(tmp_path):
    with (
        Forked(evaluating_node, tmp_path, "a", 0) as first,
        Forked(evaluating_node, tmp_path, "b", 25) as second,
    ):
        assert (first.wait(), second.wait()) == (0, 0)
    assert is_finished(tmp_path / "run")


def interrupted_at_exit(folder):
    store = Unreliable(gm.FilesystemMailbox(folder / "run"))
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    session = gm.Session(model, store, optimizer=optimizer, rescue_dir=folder)
    loader = session.shard(DataLoader(torch.randn(80, 4), 4))
    for epoch in session.epochs(10):
        for rows in loader:
            optimizer.zero_grad()
            model(rows).square().mean().backward()
            optimizer.step()
        store.strike("outage")
        if epoch == 2:
            break
    print("exits", flush=True)


def test_ctrl_c_while_the_exit_waits_for_the_store_sets_the_status(tmp_path):
    with Forked(interrupted_at_exit, tmp_path) as node:
        node.until(lambda: "exits" in node.stdout)
        time.sleep(1.5)
        node.send_signal(signal.SIGINT)
        assert node.wait() == 128 + signal.SIGINT


CELLS = """
a_typo
from gradientmail.session.exit_hook import ExitHook
hook = ExitHook(lambda error: print("ended by", error))
another_typo
"""


def test_an_error_that_a_prompt_has_shown_does_not_end_the_program():
    options = {"text": True, "capture_output": True, "timeout": 200}
    result = subprocess.run([sys.executable, "-qi"], input=CELLS, check=True, **options)
    assert result.stderr.count("NameError") == 2
    assert "ended by None" in result.stdout
