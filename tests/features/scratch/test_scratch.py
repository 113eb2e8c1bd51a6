"""A scratch folder takes anchors and outer state, changes no byte of a run, and may fail."""

import asyncio
import errno
import gc
import os
import threading
import time
from collections import Counter
from pathlib import Path
from random import Random

import ml_dtypes
import numpy as np
import pytest
from tests.simulator.scenarios import random_scenario
from tests.simulator.simulator import simulate

import gradientmail as gm
from gradientmail import events
from gradientmail.core.joiner import Joiner
from gradientmail.features.scratch import budget, mapped_files
from gradientmail.features.scratch import folder as scratch
from gradientmail.features.scratch.mapped_files import MappedFiles, is_mapped
from gradientmail.utils.buffers import BufferPool

linux = pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="reads /proc")


@pytest.fixture(autouse=True)
def _any_folder_is_a_disk(monkeypatch):
    monkeypatch.setattr(budget, "IN_MEMORY", ())
    if hasattr(os, "posix_fallocate"):
        monkeypatch.setattr(mapped_files, "file_system", lambda _: "ext4")


def train(
    run, folder, *, dtype=ml_dtypes.bfloat16, fragments=3, options=None, after_step=None, **own
):
    """Three commits of each fragment by a node alone: the model's bytes, and the events."""
    model = {f"w{i}": np.ones(2**17, dtype) for i in range(fragments)}
    algorithm = gm.DiLoCo(fragments, fragments, overlap_steps=0, **options or {})
    heard = []
    move = np.linspace(0, 0.1, 2**17).astype(dtype)
    own |= {"scratch": folder, "poll_interval": 0.01, "callbacks": [heard.append]}
    with gm.Session(model, run, algorithm=algorithm, **own) as session:
        for step in range(3 * fragments):
            model[f"w{step % fragments}"] += move
            session.step(samples=1)
            if after_step:
                after_step(step)
    assert not [
        event for event in heard if isinstance(event, events.TaskFailed | events.MomentumLost)
    ]
    return hash(b"".join(array.tobytes() for array in model.values())), heard


def faults(heard):
    return [event for event in heard if isinstance(event, events.ScratchFailed)]


@pytest.mark.parametrize("writable", [True, False])
@pytest.mark.parametrize(
    "how",
    [
        {},
        {"dtype": np.float32},
        {"options": {"delta_dtype": "F4", "commit_dtype": "F8_E4M3"}, "compression": "zstd"},
        {"dtype": np.float32, "options": {"delta_dtype": "F4"}},
    ],
    ids=["bf16", "f32", "packed", "decoded"],
)
@pytest.mark.one_case
def test_a_scratch_folder_changes_no_commit_even_after_a_restart(
    tmp_path, monkeypatch, how, writable
):
    if not writable:
        monkeypatch.setattr(mapped_files, "OVERWRITING", ())
    for _ in range(2):
        found, heard = train(tmp_path / "a", tmp_path / "new" / "scratch", **how)
        assert found == train(tmp_path / "b", None, **how)[0]
        assert faults(heard) == []


@linux
@pytest.mark.parametrize(("folder", "least", "most"), [("scratch", 0, 0.3), (None, 5, 7)])
@pytest.mark.full_size
def test_the_closer_holds_a_fraction_of_the_model(tmp_path, monkeypatch, folder, least, most):
    pool = BufferPool()
    monkeypatch.setattr(gm.backend.NumpyBackend, "pool", lambda _: pool)
    train(tmp_path / "run", folder and tmp_path / folder, fragments=24)
    assert least < pool._most / (24 * 2**18) < most


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.ENOENT], ids=["full", "vanished"])
@pytest.mark.one_case
def test_a_folder_that_fails_is_reported_at_growing_intervals(tmp_path, monkeypatch, code):
    def fail(step):
        if step == 1 and code == errno.ENOENT:
            (tmp_path / "scratch").rename(tmp_path / "gone")
        elif step == 1:
            monkeypatch.setattr(mapped_files, "room_in", lambda _: 0)

    found, heard = train(tmp_path / "a", tmp_path / "scratch" / "inner", after_step=fail)
    assert found == train(tmp_path / "b", None)[0]
    assert {event.error for event in faults(heard)} == {os.strerror(code)}
    assert [event.times for event in faults(heard)][:3] == [1, 2, 4]


def test_a_file_in_the_folders_place_is_reported_once(tmp_path):
    (tmp_path / "scratch").touch()
    _, heard = train(tmp_path / "run", tmp_path / "scratch")
    assert [event.error for event in faults(heard)] == ["it is a file"]


@pytest.mark.parametrize("bad", [True, 3, "", "s3://bucket/scratch"])
def test_a_scratch_argument_that_is_no_folder_is_refused(tmp_path, bad):
    with pytest.raises((TypeError, ValueError), match="scratch must be"):
        train(tmp_path, bad)


@linux
def test_no_file_outlives_the_session(tmp_path):
    def mapped():
        return Path("/proc/self/maps").read_text().count(str(tmp_path / "scratch"))

    counts = []
    train(tmp_path / "run", tmp_path / "scratch", after_step=lambda _: counts.append(mapped()))
    assert counts[-1] >= 5
    gc.collect()
    while mapped():
        time.sleep(0.01)
    assert list((tmp_path / "scratch").iterdir()) == []


def test_a_file_lives_as_long_as_any_view(tmp_path):
    buffer = MappedFiles(tmp_path).copy(memoryview(b"abcdef"))
    assert is_mapped(buffer[2:])
    array = np.frombuffer(buffer[2:], np.uint8)
    unmap = buffer.obj.unmap
    del buffer
    assert (unmap.alive, array.tobytes()) == (True, b"cdef")
    del array
    assert not unmap.alive


def test_invariants_hold_when_scratch_folders_fail(tmp_path, monkeypatch, request, sized):
    """Random schedules of faults, in which calls of the disk also fail, lag and hang."""
    enter = Joiner.download
    drawn = Counter()
    random = Random()

    async def disk(work):
        (fate,) = random.choices(("works", "fails", "lags", "hangs"), (80, 12, 7, 1))
        drawn[fate] += 1
        await asyncio.sleep({"lags": 0.1, "hangs": 20}.get(fate, 0))
        if fate == "fails":
            raise OSError(errno.EIO, "injected")
        return work()

    def enter_with_scratch(joiner, *arguments):
        files = MappedFiles(tmp_path)
        files.writable &= random.random() < 0.7
        parts = {"memory": joiner._pool.take, "clock": joiner._clock, "emit": joiner._emit}
        folder = scratch.Scratch(files, offload=disk, **parts)
        joiner.memory = folder
        joiner.overflow = folder
        return enter(joiner, *arguments)

    monkeypatch.setattr(Joiner, "download", enter_with_scratch)
    monkeypatch.setattr(scratch, "TIMEOUT_SECONDS", 0.3)
    monkeypatch.setattr(scratch, "SMALL", 1)
    monkeypatch.setattr("gradientmail.core.syncer.context.deltas_in_memory", lambda *_: (1, 1))
    for seed in range(max((request.config.getoption("--schedules") or 0) // 4, sized(2, 8))):
        random.seed(seed)
        assert simulate(random_scenario(seed)).violations == (), f"seed {seed}"
    assert len(drawn) == 4


def test_a_folder_that_was_cleaned_away_is_created_again(tmp_path):
    assert MappedFiles(tmp_path / "removed").copy(memoryview(b"abc")) == b"abc"


@linux
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_holds_no_file(tmp_path):
    buffer = MappedFiles(tmp_path).copy(memoryview(b"abc"))
    if (child := os.fork()) == 0:
        os._exit(str(tmp_path) in Path("/proc/self/maps").read_text())
    assert (os.waitpid(child, 0)[1], buffer) == (0, b"abc")


def test_a_folder_that_hangs_does_not_keep_a_node_from_joining(tmp_path, monkeypatch):
    thawed = threading.Event()
    monkeypatch.setattr(budget, "_prepare", lambda _: thawed.wait(100) and "")
    monkeypatch.setattr("gradientmail.features.scratch.folder.TIMEOUT_SECONDS", 0.5)
    _, heard = train(tmp_path / "run", tmp_path, after_step=lambda _: thawed.set())
    assert [event.error for event in faults(heard)] == ["it does not answer"]


def test_a_folder_that_vanishes_right_after_it_was_found_is_called_missing(tmp_path, monkeypatch):
    def found_and_gone(*_):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))

    files = mapped_files.MappedFiles(tmp_path / "gone")
    monkeypatch.setattr(os, "mkdir", found_and_gone)
    with pytest.raises(FileNotFoundError):
        files.copy(memoryview(b"bytes"))
