"""A job whose training the run lacks: when its error is raised, and where its weights are."""

import errno
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from tests.forked import Forked
from tests.session.job.faults import IMPATIENT, Unreliable, leave_quickly
from tests.session.loop.scripts import Script, commit, values
from tests.session.ranks.launch import on_ranks
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.features.departures.causes import LEFT_EPOCH, LEFT_LOOP
from gradientmail.node import rescue


@pytest.fixture(autouse=True)
def _quick(_patient, monkeypatch, tmp_path):
    leave_quickly(monkeypatch)
    monkeypatch.chdir(tmp_path)


def train(script, session, store, fault="full"):
    """The store fails after the first of four epochs. Returns the weights after each."""
    saved = script.saved = []
    loader = session.shard(script.loader)
    for epoch in session.epochs(4):
        script.epoch(loader)
        saved.append(values(script.model))
        if epoch == 0:
            store.strike(fault)


def same_weights(path, model):
    saved = load_file(path)
    return all(torch.equal(saved[name], weight) for name, weight in model.named_parameters())


def test_the_script_saves_its_last_epoch_and_then_gets_one_line_that_says_everything():
    script = Script()
    store = Unreliable()
    session = script.session(store, scheduler=script.scheduler, **IMPATIENT)
    with pytest.raises(gm.TrainingIncomplete) as raised:
        train(script, session, store)
    plain = Script()
    for _ in range(4):
        plain.epoch(plain.loader)
    assert len(script.saved) == 4
    assert torch.allclose(script.saved[-1], values(plain.model), atol=0.02)
    assert same_weights(raised.value.path, script.model)
    assert raised.value.path.parent == Path.cwd()
    message = str(raised.value)
    closed = script.events[-1]
    held = closed.progress
    assert held <= 0.25
    assert f"held {int(100 * held)}% of the job" in message
    local = int(message.partition("this node has ")[2].split()[0])
    assert 36 <= local <= 48, "a mean over the fragments"
    assert "\n" not in message
    assert closed.reason == "incomplete"
    session.close()  # it is raised once


def test_in_a_with_block_the_code_after_the_loop_still_runs():
    script = Script()
    store = Unreliable()
    after = []

    def program():
        with script.session(store, **IMPATIENT) as session:
            train(script, session, store)
            after.append("saved")

    with pytest.raises(gm.TrainingIncomplete):
        program()
    assert after == ["saved"]


def test_a_session_without_an_optimizer_or_a_length_keeps_weights_that_are_far_ahead():
    model = {"w": np.zeros(3, "f")}
    store = Unreliable()
    session = gm.Session(model, store, algorithm=gm.DiLoCo(4, 1), **IMPATIENT)
    store.strike("outage")
    for _ in range(50):
        model["w"] += 1
        session.step(samples=1)
    with pytest.raises(gm.TrainingIncomplete, match="50 steps") as raised:
        session.close()
    assert model["w"].tolist() == load_file(raised.value.path)["w"].tolist() == [50] * 3


def test_a_run_without_a_flush_still_gets_the_steps_of_an_outage():
    model = {"w": np.zeros(3, "f")}
    store = Unreliable()
    algorithm = gm.DiLoCo(4, 1, outer_lr=1.0, outer_momentum=0.0)
    events = []
    options = {"algorithm": algorithm, "callbacks": [events.append], "poll_interval": 0.01}
    with gm.Session(model, store, **options) as session:
        store.strike("outage")
        while model["w"][0] < 50 or not any(isinstance(e, gm.events.Outage) for e in events):
            model["w"] += 1
            session.step(samples=1)
            time.sleep(0.001)
        trained = model["w"].tolist()
        store.recover()
    assert model["w"].tolist() == trained
    assert session.samples_seen == trained[0]


def test_a_node_that_misses_only_its_last_rounds_leaves_with_the_commit():
    model = {"w": np.zeros(3, "f")}
    store = Unreliable()
    with gm.Session(model, store, algorithm=gm.DiLoCo(4, 1), **IMPATIENT) as session:
        store.strike("outage")
        for _ in range(6):
            model["w"] += 1
            session.step(samples=1)
    assert model["w"].tolist() == [0] * 3
    assert list(Path().iterdir()) == []


@pytest.mark.parametrize("ending", ["signal", "error"])
def test_a_node_that_is_ended_in_a_long_outage_saves_its_weights_and_ends_as_usual(ending):
    model = {"w": np.zeros(3, "f")}
    store = Unreliable()
    events = []
    options = {"stop_on": [signal.SIGUSR1], "stop_timeout": 0.5, "callbacks": [events.append]}
    with (
        pytest.raises(ZeroDivisionError) if ending == "error" else nullcontext(),
        gm.Session(model, store, algorithm=gm.DiLoCo(4, 1), **options, **IMPATIENT) as session,
    ):
        store.strike("outage")
        while model["w"][0] < 50 or not any(isinstance(e, gm.events.Outage) for e in events):
            model["w"] += 1
            session.step(samples=1)
            time.sleep(0.001)
        signal.raise_signal(signal.SIGUSR1) if ending == "signal" else 1 / 0
    (path,) = Path().glob("*.safetensors")
    assert load_file(path)["w"].tolist() == model["w"].tolist()
    assert model["w"][0] >= 50


def test_weights_that_are_far_ahead_but_not_finite_give_way_to_the_commit():
    model = {"w": np.ones(3, "f")}
    store = Unreliable()
    algorithm = gm.DiLoCo.auto(total_samples=50)
    session = gm.Session(model, store, algorithm=algorithm, **IMPATIENT)
    store.strike("full")
    for step in range(50):
        model["w"] += 1 if step < 49 else math.nan
        session.step(samples=1)
    with pytest.raises(gm.TrainingIncomplete) as raised:
        session.close()
    assert model["w"].tolist() == load_file(raised.value.path)["w"].tolist() == [1] * 3


@pytest.mark.parametrize("full", ["rescue_dir", "all"])
def test_a_full_local_disk_leaves_no_partial_file_and_the_error_says_where_the_weights_are(
    full, monkeypatch, tmp_path
):
    folders = [tmp_path / "first", tmp_path / "second", tmp_path / "third"]
    monkeypatch.setattr(rescue, "folders_for", lambda _: folders)
    usage = shutil.disk_usage
    sync = os.fsync

    def disk_usage(folder):
        return SimpleNamespace(free=0) if folder == folders[0] else usage(folder)

    def fsync(descriptor):
        if full == "all" or list(folders[1].iterdir()):
            raise OSError(errno.ENOSPC, "No space left on device")
        sync(descriptor)

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    monkeypatch.setattr(os, "fsync", fsync)
    script = Script()
    store = Unreliable()
    with pytest.raises(gm.TrainingIncomplete) as raised:
        train(script, script.session(store, **IMPATIENT), store)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    if full == "all":
        assert (files, raised.value.path) == ([], None)
        assert "not saved (OSError: [Errno 28]" in str(raised.value)
        assert not torch.equal(script.saved[-1], commit(store.inner))
    else:
        assert files == [raised.value.path]
        assert files[0].parent == folders[2]
        assert same_weights(files[0], script.model)


def test_without_a_rescue_dir_no_file_is_written():
    script = Script()
    store = Unreliable()
    with pytest.raises(gm.TrainingIncomplete, match="rescue_dir is None"):
        train(script, script.session(store, rescue_dir=None, **IMPATIENT), store)
    assert list(Path().iterdir()) == []


def sharded_node(folder, fault):
    leave_quickly(pytest.MonkeyPatch())
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Embedding(9, 4), torch.nn.Linear(4, 9))
    model[1].weight = model[0].weight
    fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    store = Unreliable()
    options = {"optimizer": optimizer, "rescue_dir": folder, "poll_interval": 0.01}
    if fault != "full":
        options["algorithm"] = gm.DiLoCo(2, 1, overlap_steps=0, flush_on_close=True)
    session = gm.Session(model, store, **options, lease_timeout=60 if fault == "nan" else 1)
    error = None
    try:
        for step in session.steps(50, every=()):
            optimizer.zero_grad()
            loss = model(torch.arange(9)).square().mean()
            (loss * (math.nan if (fault, step) == ("nan", 5) else 1)).backward()
            optimizer.step()
            if step == 5 and fault != "nan" and dist.get_rank() == 0:
                store.strike(fault)
    except gm.TrainingIncomplete as raised:
        error = raised
    weights = {name: weight.full_tensor() for name, weight in model.state_dict().items()}
    session.__exit__(None if error is None else type(error), error, None)
    return error, {name: weight.tolist() for name, weight in weights.items()}, session.samples_seen


@pytest.mark.parametrize("fault", ["full", "replaced"])
def test_all_ranks_raise_and_the_file_has_the_whole_sharded_model(fault, tmp_path):
    (first, weights, _), (second, *_) = on_ranks(2, sharded_node, tmp_path, fault)
    assert first.path == second.path
    assert {name: saved.tolist() for name, saved in load_file(first.path).items()} == weights


def test_all_ranks_recover_from_a_nan(tmp_path):
    for error, weights, steps in on_ranks(2, sharded_node, tmp_path, "nan"):
        assert error is None
        assert steps >= 48
        assert all(np.isfinite(weight).all() for weight in weights.values())


def leaving_program(folder, ending):
    leave_quickly(pytest.MonkeyPatch())
    script = Script()
    store = Unreliable(gm.FilesystemMailbox(folder))
    is_stranded = ending.startswith("stranded")
    session = script.session(store, **IMPATIENT if is_stranded else {})
    loader = session.shard(script.loader)
    for epoch in session.epochs(4):
        if ending == "inside an epoch" and epoch == 2:
            script.step(next(iter(loader)))
            break
        script.epoch(loader)
        if is_stranded:
            store.strike("full")
        if epoch == 2:
            break
    if ending == "other weights":
        script.model[0].weight.data.fill_(1000)


def test_a_failure_that_no_call_can_raise_sets_the_exit_status(tmp_path):
    with Forked(leaving_program, tmp_path / "run", "stranded after break") as process:
        assert process.wait() == 1
        (path,) = tmp_path.glob("*.safetensors")
        assert str(path) in process.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    ("ending", "cause"),
    [("break", LEFT_LOOP), ("other weights", LEFT_LOOP), ("inside an epoch", LEFT_EPOCH)],
)
def test_without_a_block_the_reason_for_leaving_says_what_is_unknown(
    ending, cause, tmp_path, capsys
):
    with Forked(leaving_program, tmp_path / "run", ending) as process:
        assert process.wait() == 0
    (record,) = (path for path in tmp_path.glob("run/departures/**/*") if path.is_file())
    assert cause.reason in record.name
    assert json.loads(record.read_text())["detail"] == cause.detail
    main(["status", str(tmp_path / "run")])
    assert "nothing is wrong" not in capsys.readouterr().out.lower()


def preempted_program(folder, workers_start, has_block):
    os.setsid()
    script = Script()
    options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
    loader = DataLoader(script.loader.dataset, 8, **options)
    if workers_start == "before the session":
        next(iter(loader))
    session = script.session(folder, stop_on=[signal.SIGTERM])
    with session if has_block else nullcontext():
        next(iter(loader))
        sharded = session.shard(loader)
        for epoch in session.epochs(1000):
            for rows in sharded:
                script.step(rows)
                if epoch > 0:
                    print("trains", flush=True)
                    time.sleep(0.05)


@pytest.mark.parametrize("has_block", [False, True])
@pytest.mark.parametrize("workers_start", ["before joining", "before the session"])
def test_a_preemption_exits_with_its_signals_status(workers_start, has_block, tmp_path):
    with Forked(preempted_program, tmp_path / "run", workers_start, has_block) as process:
        process.until(lambda: "trains" in process.stdout)
        os.killpg(process.pid, signal.SIGTERM)
        assert process.wait() == 143
        if workers_start == "before joining":
            assert "DataLoader worker" not in process.stderr
    (record,) = (path for path in tmp_path.glob("run/departures/**/*") if path.is_file())
    assert "preempted" in record.name


def test_a_checkpoint_from_an_interrupted_step_has_the_scripts_own_settings():
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01, betas=(0.9, 0.999))
    algorithm = gm.DiLoCo.auto(rate_factor=2)
    seen = []

    def save(*_):
        seen.append((optimizer.param_groups[0]["lr"], optimizer.state_dict()["param_groups"][0]))

    with gm.Session(model, gm.MemoryMailbox(), optimizer=optimizer, algorithm=algorithm) as session:
        optimizer.register_step_pre_hook(save)
        for _ in session.steps(3, every=()):
            optimizer.step()
    applied, saved = seen[1]
    assert applied == 0.02
    assert (saved["lr"], saved["betas"]) == (0.01, (0.9, 0.999))


ENDS_WITH_OPEN_FILES = """
import atexit, sys
import pytest, torch
import gradientmail as gm
from tests.session.job.faults import IMPATIENT, Unreliable, leave_quickly

leave_quickly(pytest.MonkeyPatch())
log = open(sys.argv[1] + "/log", "w")
atexit.register(log.write, "hook")
store = Unreliable()
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
session = gm.Session(model, store, optimizer=optimizer, rescue_dir=sys.argv[1], **IMPATIENT)
for step in session.steps(100, every=()):
    store.strike("full")
    model(torch.ones(2)).backward()
    optimizer.step()
    log.write(".")
    if step == 49:
        break
"""


def test_an_exit_with_an_error_status_still_runs_the_scripts_hooks_and_closes_its_files(tmp_path):
    command = [sys.executable, "-c", ENDS_WITH_OPEN_FILES, tmp_path]
    root = Path(__file__).parents[2]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "TrainingIncomplete" in done.stderr.splitlines()[-1]
    assert (tmp_path / "log").read_text() == 50 * "." + "hook"


def test_a_job_without_a_length_fails_if_a_nan_has_cost_it_many_steps():
    model = {"w": np.ones(3, "f")}
    store = Unreliable()
    algorithm = gm.DiLoCo(4, 1, flush_on_close=True)
    session = gm.Session(model, store, algorithm=algorithm, **IMPATIENT)
    store.strike("full")
    for step in range(50):
        model["w"] += 1 if step < 49 else math.nan
        session.step(samples=1)
    with pytest.raises(gm.TrainingIncomplete, match="lost 50 to a NaN"):
        session.close()
