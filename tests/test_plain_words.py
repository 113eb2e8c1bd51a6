"""Natural spellings and surroundings work, or get a message with the way out."""

import errno
import json
import os
import threading

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.commands import main


def model(name="w"):
    return {name: np.zeros(2, np.float32)}


@pytest.mark.parametrize(
    ("folder", "status"), [("checkpoints", 0), ("rounds/@eaDir", 0), ("rounds", 1), ("", 1)]
)
def test_verify_needs_only_the_runs_own_folders(folder, status, tmp_path, monkeypatch, capsys):
    with gm.Session(model(), tmp_path, algorithm=gm.DiLoCo(1), poll_interval=0.01) as session:
        session.step(samples=1)
    closed, scandir = tmp_path / folder, os.scandir
    closed.mkdir(exist_ok=True)

    def refusing(path):
        if str(path).rstrip("/") == str(closed):
            raise PermissionError(errno.EACCES, "denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", refusing)
    assert main(["verify", str(tmp_path), "--backend", "numpy"]) == status
    out, err = capsys.readouterr()
    assert ("Permission denied" in err) if status else (": 1 round in" in out)


def test_doctor_removes_a_folder_that_was_named_by_a_detour(tmp_path):
    main(["doctor", f"{tmp_path}/new/a/../b", "--large", "1", "--keys", "2", "--samples", "1"])
    assert list(tmp_path.iterdir()) == []


def test_doctor_takes_the_frameworks_names_of_dtypes(capsys):
    names = "--dtype", "bfloat16", "--precision", "fp8", "--commit-precision", "torch.float16"
    main(["doctor", "memory://dtypes", "--json", *names])
    plan = json.loads(capsys.readouterr().out)["plan"]
    assert (plan["dtype"], plan["delta_dtype"], plan["commit_dtype"]) == ("BF16", "F8_E4M3", "F16")


def test_a_session_names_the_place_of_the_runs_options():
    with pytest.raises(TypeError, match=r"algorithm=gm.DiLoCo\(sync_every=5, delta_dtype='F4'\)"):
        gm.Session(model(), gm.MemoryMailbox(), sync_every=5, delta_dtype="F4")


@pytest.mark.parametrize(("steps", "flush", "warnings"), [(50, 0, 1), (50, 1, 0), (19, 0, 0)])
def test_a_loop_that_outruns_its_rounds_is_warned_once(steps, flush, warnings, caplog):
    ended, algorithm = threading.Event(), gm.DiLoCo(10, 1, flush_on_close=bool(flush))

    def delay(event):
        if isinstance(event, gm.events.SnapshotPublished):
            ended.wait(60)

    options = {"callbacks": [delay, gm.events.log_events], "poll_interval": 0.01}
    with gm.Session(model(), gm.MemoryMailbox(), algorithm=algorithm, **options) as session:
        for _ in range(steps):
            session.step(samples=1)
        ended.set()
    assert caplog.text.count("the last 40 of") == caplog.text.count("dropped") == warnings


def test_closing_waits_some_seconds_without_a_warning(monkeypatch):
    waited, heard, ticks = threading.Event(), [], [0.0]

    def clock():
        if ticks:
            return ticks.pop()
        waited.set()
        return 15.0

    def delay(event):
        heard.append(type(event))
        if isinstance(event, gm.events.SnapshotPublished):
            waited.wait(60)

    monkeypatch.setattr("gradientmail.training.learner.monotonic", clock)
    options = {"algorithm": gm.DiLoCo(1), "callbacks": [delay], "poll_interval": 0.01}
    with gm.Session(model(), gm.MemoryMailbox(), **options) as session:
        session.step(samples=1)
    assert gm.events.ClosingWaits not in heard


@pytest.mark.parametrize(("rate", "shown"), [(0.412, "0.41"), (3.0, "3"), (1234.5, "1,234")])
def test_a_slow_run_is_not_said_to_stand_still(rate, shown):
    event = gm.events.TrainingProgress(
        round=1, learners=1, loss=None, samples_per_second=rate, exchange_share=0.0
    )
    assert f", {shown} samples a second" in str(event)
