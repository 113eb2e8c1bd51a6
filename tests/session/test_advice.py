"""Warnings and refusals name the real cause, and their advice works."""

import os
import shutil
import threading
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest

import gradientmail as gm
from gradientmail import commands
from gradientmail.mailbox import blocking
from gradientmail.patterns.barrier import Barrier
from gradientmail.patterns.shared_queue import shared_queue


def test_align_raises_if_the_mailbox_holds_no_run(tmp_path):
    model = {"w": np.zeros(2, np.float32)}
    gm.Session(model, tmp_path / "run", callbacks=()).close()
    assert gm.align(model, tmp_path / "run") == -1
    for place, advice in (
        (tmp_path, f"right below it: {tmp_path / 'run'}"),
        (gm.open_mailbox(tmp_path / "run/blobs"), f"part of the run in {tmp_path / 'run'}"),
        (gm.MemoryMailbox(), "found no run"),
    ):
        with pytest.raises(gm.ProtocolError, match=advice):
            gm.align(model, place)


def test_a_folder_of_the_run_that_was_moved_and_linked_is_a_fault(tmp_path, capsys):
    model = {"w": np.zeros(2, np.float32)}
    run = tmp_path / "run"
    gm.Session(model, run).close()
    (run / "blobs").symlink_to((run / "blobs").rename(tmp_path / "larger"))
    assert commands.main(["doctor", str(run), "--large=1", "--keys=2", "--samples=2"]) == 1
    assert "blobs is a symbolic link" in " ".join(capsys.readouterr().out.split())
    with pytest.raises(ValueError, match="is a symbolic link"):
        gm.Session(model, run)


def test_align_beside_a_session_waits_for_a_share_that_has_dropped(tmp_path, monkeypatch):
    def status(path, real=os.stat, **options):
        found = list(real(path, **options))
        found[2] += str(path).startswith(str(share)) and not away.is_dir()  # st_dev
        return os.stat_result(found)

    share = tmp_path / "share"
    away = tmp_path / "away"
    model = {"w": np.zeros(2, np.float32)}
    monkeypatch.setattr(os, "stat", status)
    monkeypatch.setattr(os, "lstat", partial(status, real=os.lstat))
    with gm.Session({"w": np.ones(2, np.float32)}, share / "run"):
        share.rename(away)
        share.mkdir()
        threading.Timer(0.3, away.rename, [share]).start()
        gm.align(model, share / "run")
    assert model["w"].tolist() == [1, 1]


@pytest.mark.timeout(20)
def test_a_mailbox_whose_folder_was_deleted_between_sessions_holds_a_new_run(tmp_path):
    box = gm.FilesystemMailbox(tmp_path / "run")
    model = {"w": np.zeros(2, np.float32)}
    gm.Session(model, box).close()
    shutil.rmtree(box.path)
    with pytest.raises(FileNotFoundError):
        gm.align(model, box)
    gm.Session({"w": np.ones(2, np.float32)}, box).close()
    gm.align(model, box)
    assert model["w"].tolist() == [1, 1]


@pytest.mark.timeout(20)
def test_a_barrier_also_opens_a_deleted_folder_again(tmp_path):
    box = gm.FilesystemMailbox(tmp_path / "run")
    barrier = Barrier(mailbox=box, learner_id="a")
    shutil.rmtree(box.path)
    barrier.wait("start", parties=1)
    assert (tmp_path / "run/barriers").is_dir()


@pytest.mark.parametrize("lasts", [False, True])
def test_a_barrier_beside_a_session_outlasts_a_brief_refusal(monkeypatch, lasts):
    class Rotating(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            if key.startswith("barriers/") and (lasts or not refused):
                refused.append(key)
                raise gm.MailboxRefused("AccessDenied")
            return await super().put_if_absent(key, data)

    monkeypatch.setattr(blocking, "REFUSED_SECONDS", 0.1, raising=False)
    box = Rotating()
    refused = []
    expected = pytest.raises(gm.MailboxRefused) if lasts else nullcontext()
    with gm.Session({"w": np.zeros(2, np.float32)}, box), expected:
        assert Barrier(mailbox=box, learner_id="a").wait("start", parties=1) == {"a"}


def test_a_queue_that_was_entered_before_the_session_outlasts_a_brief_refusal():
    class Rotating(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            if refusals and key.startswith("units/"):
                raise refusals.pop()
            return await super().put_if_absent(key, data)

    box = Rotating()
    refusals = []
    work = dict.fromkeys("abcdefgh")
    with shared_queue(work, mailbox=box, learner_id="a", load=str, prefetch=1) as queue:
        units = iter(queue)
        next(units)
        with gm.Session({"w": np.zeros(2, np.float32)}, box):
            refusals.append(gm.MailboxRefused("AccessDenied"))
            assert len(list(units)) == 7
    assert not refusals


def test_a_barrier_with_its_own_mailbox_outlasts_a_refusal_once_it_has_worked():
    class Rotating(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            if errors:
                raise errors.pop()
            return await super().put_if_absent(key, data)

    errors = []
    barrier = Barrier(mailbox=Rotating(), learner_id="a")
    with gm.Session({"w": np.zeros(2, np.float32)}, gm.MemoryMailbox()):
        barrier.wait("first", parties=1)
        errors.append(gm.MailboxRefused("AccessDenied"))
        assert barrier.wait("second", parties=1) == {"a"}
