"""A run whose own folder this user may write, but not all folders in it."""

import asyncio
import json
import os
import shutil
import time
from pathlib import Path

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.commands import checks, doctor, main
from gradientmail.exchange import layout

QUICK = ["--keys", "1", "--samples", "1", "--large", "1", "--json"]


@pytest.fixture
def run(tmp_path):
    return shutil.copytree(Path(__file__).parents[1] / "golden/f32-default", tmp_path / "run")


@pytest.fixture
def close(monkeypatch):
    """Makes a folder that counts as unwritable, even for root."""
    closed, access = set(), os.access

    def allowed(path, mode, **options):
        return not (Path(path) in closed and mode & os.W_OK) and access(path, mode, **options)

    monkeypatch.setattr(os, "access", allowed)

    def add(folder):
        folder.mkdir(parents=True, exist_ok=True)
        closed.add(folder)

    return add


def cautions(run):
    return asyncio.run(gm.FilesystemMailbox(run).cautions())


def test_the_doctor_finds_a_fault_and_writes_nothing_there(run, close, monkeypatch, capsys):
    monkeypatch.setattr(checks, "RACES", 1)
    close(run / "rounds")
    before = {path: path.stat().st_mtime_ns for path in run.rglob("*")}
    assert main(["doctor", str(run), *QUICK]) == 1
    findings = json.loads(capsys.readouterr().out)["findings"]
    (fault,) = (one for one in findings if one["state"] == "fault")
    assert str(run / "rounds") in fault["detail"]
    assert "chown -R" in fault["advice"]
    assert "chmod -R g+rwX" in fault["advice"]
    assert {path: path.stat().st_mtime_ns for path in run.rglob("*")} == before


@pytest.mark.parametrize(
    "folder",
    [
        *(layout.ROUNDS, layout.SNAPSHOTS, layout.CLAIMS, layout.LEASES, layout.BLOBS),
        *(layout.BLOBS_ROUNDS, layout.BLOBS_SNAPSHOTS, f"{layout.SNAPSHOTS}0000000099"),
    ],
)
def test_each_folder_that_nodes_write_counts(run, close, folder):
    close(run / folder)
    assert [one.subject for one in cautions(run)] == ["permissions"]


@pytest.mark.parametrize("folder", ["notes", layout.BLOBS_INIT, f"{layout.BLOBS_INIT}000"])
def test_other_folders_do_not(run, close, folder):
    close(run / folder)
    assert not cautions(run)


def test_a_joining_session_says_so(tmp_path, close, caplog):
    close(tmp_path / "rounds")
    with gm.Session({"w": np.zeros(2, np.float32)}, tmp_path, algorithm=gm.DiLoCo(2, 1)):
        for _ in range(3000):
            if "this user cannot write" in caplog.text:
                break
            time.sleep(0.01)
    assert "this user cannot write" in caplog.text


@pytest.mark.parametrize("folder", [layout.UNITS, layout.BARRIERS])
def test_the_folders_of_queues_and_barriers_get_a_warning(run, close, folder):
    close(run / folder)
    (caution,) = cautions(run)
    assert "so its queues or barriers cannot" in caution.detail
    assert not caution.blocks_run


@pytest.mark.parametrize("pattern", ["blobs/init", "blobs/init/000", "blobs/*/*/*.safetensors"])
def test_parameters_that_this_user_cannot_read_are_a_fault(run, monkeypatch, pattern):
    closed, access = max(run.glob(pattern)), os.access
    monkeypatch.setattr(os, "access", lambda p, *a, **k: Path(p) != closed and access(p, *a, **k))
    (caution,) = cautions(run)
    assert caution.detail.startswith(f"this user cannot read {closed}, so")
    assert caution.blocks_run


def test_a_newest_record_that_this_user_cannot_read_is_a_fault(run, monkeypatch):
    closed, access = max(run.glob("rounds/*.json")), os.access
    monkeypatch.setattr(os, "access", lambda p, *a, **k: Path(p) != closed and access(p, *a, **k))
    (caution,) = cautions(run)
    assert caution.detail.startswith(f"this user cannot read {closed}, so")


def test_the_doctor_leaves_the_mark_of_a_node_that_joined_meanwhile(run, monkeypatch):
    examine = doctor._checked

    def joined(*arguments, **options):
        (run / ".tmp/no-links").mkdir()
        return examine(*arguments, **options)

    monkeypatch.setattr(checks, "RACES", 1)
    monkeypatch.setattr(doctor, "_checked", joined)
    assert main(["doctor", str(run), *QUICK]) == 0
    assert (run / ".tmp/no-links").is_dir()


@pytest.mark.parametrize(("denied", "faults"), [(os.R_OK, 1), (os.W_OK, 0)])
def test_nodes_must_list_the_requests_to_stop_but_need_not_write_them(
    run, monkeypatch, denied, faults
):
    folder, access = run / "leases/_stop", os.access
    folder.mkdir(parents=True)

    def allowed(path, mode, **options):
        return not (Path(path) == folder and mode & denied) and access(path, mode, **options)

    monkeypatch.setattr(os, "access", allowed)
    detail = f"this user cannot read {folder}, so its nodes cannot do their work"
    assert [(one.detail, one.blocks_run) for one in cautions(run)] == [(detail, True)] * faults
