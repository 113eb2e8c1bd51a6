"""The store in a folder: the contract, and what is special about folders."""

import asyncio
import copy
import errno
import multiprocessing
import os
import pickle
import subprocess
import sys
import threading
import tracemalloc
from pathlib import Path

import pytest
from tests.mailbox.filesystem.folders import delete, get, keys, names, put, refuse

from gradientmail import FilesystemMailbox
from gradientmail.testing.mailbox_contract import MailboxContract


class TestWithHardLinks(MailboxContract):
    @pytest.fixture
    def open_mailbox(self, tmp_path):
        return lambda: FilesystemMailbox(tmp_path)


@pytest.mark.one_case
class TestWithoutHardLinks(MailboxContract):
    examples = 10

    @pytest.fixture
    def open_mailbox(self, tmp_path, monkeypatch):
        monkeypatch.setattr(os, "link", refuse(errno.EPERM))
        return lambda: FilesystemMailbox(tmp_path)


@pytest.fixture
def box(tmp_path):
    return FilesystemMailbox(tmp_path)


def test_a_key_is_the_path_of_its_object(box, tmp_path):
    assert put(box, "a/b/c.json", b"data")
    assert (tmp_path / "a/b/c.json").read_bytes() == b"data"
    (tmp_path / "copied").write_bytes(b"from another store")
    assert get(box, "copied") == b"from another store"


def test_deleting_leaves_only_the_folders_that_every_round_uses(box, tmp_path):
    doomed = ["snapshots/1/a", "blobs/snapshots/1/a/b", "x/y"]
    assert all(put(box, key) for key in doomed)
    delete(box, *doomed)
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")}
    assert left == {".tmp", "snapshots", "blobs", "blobs/snapshots"}


def test_an_object_and_a_folder_cannot_share_a_name(box, tmp_path):
    assert all(put(box, key) for key in ("object", "folder/object"))
    for key in ("object/below", "object/below/deep", "folder"):
        with pytest.raises(ValueError, match="cannot share its name"):
            put(box, key)
        assert get(box, key) is None
    (tmp_path / "empty").mkdir()
    assert put(box, "empty")
    assert (keys(box), names(tmp_path / ".tmp")) == (["empty", "folder/object", "object"], [])


def test_keys_that_a_folder_cannot_hold_are_refused(box):
    for key in ("k" * 256, "folder/" + "é" * 128, "k" * 256 + "/object", ".tmp", ".TMP/file"):
        with pytest.raises(ValueError, match=r"too long|reserves"):
            put(box, key)
    assert put(box, longest := "k" * 255 + "/" + "é" * 127)
    assert (keys(box), keys(box, ".tmp/")) == ([longest], [])


def test_links_pipes_and_odd_names_are_no_objects(tmp_path):
    outside = tmp_path / "outside"
    root = tmp_path / "root"
    box = FilesystemMailbox(root)
    put(FilesystemMailbox(outside), "secret")
    (root / ".DS_Store").touch()
    (root / "link").symlink_to(outside / "secret")
    (root / "dangling").symlink_to("nowhere")
    (root / "folder").symlink_to(outside)
    os.mkfifo(root / "pipe")
    (root / os.fsdecode(b"\xff\xfe")).touch()
    assert keys(box) == [".DS_Store"]
    for key in ("link", "dangling", "pipe"):
        assert get(box, key) is None
        with pytest.raises(ValueError, match="cannot share its name"):
            put(box, key)
    for call, key in (get, "secret"), (put, "new"), (delete, "secret"), (keys, ""):
        with pytest.raises(ValueError, match="symbolic link"):
            call(box, f"folder/{key}")
    assert names(outside) == [".tmp", "secret"]


def test_the_root_may_be_a_link_a_relative_path_or_new(tmp_path, monkeypatch):
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    monkeypatch.chdir(tmp_path)
    relative = FilesystemMailbox("link")
    monkeypatch.chdir("/")
    assert put(relative, "key")
    assert get(FilesystemMailbox(tmp_path / "real"), "key") == b"x"
    assert put(FilesystemMailbox(tmp_path / "new/deep"), "key")


def test_two_dots_after_a_link_lead_where_they_do_for_other_programs(tmp_path):
    (tmp_path / "cluster/me").mkdir(parents=True)
    (tmp_path / "scratch").symlink_to(tmp_path / "cluster/me")
    assert FilesystemMailbox(f"{tmp_path}/scratch/../run").path == f"{tmp_path}/cluster/run"
    (tmp_path / "old/blobs").mkdir(parents=True)  # where 0.1.0 has put a run
    assert FilesystemMailbox(f"{tmp_path}/scratch/../old").path == f"{tmp_path}/old"


@pytest.mark.parametrize(
    ("path", "create", "error"),
    [
        ("", True, ValueError),
        ("~nobodyhere/runs", True, ValueError),
        ("s3://bucket/run", True, ValueError),
        ("file", True, NotADirectoryError),
        ("file/deeper/run", True, NotADirectoryError),
        ("missing", False, FileNotFoundError),
    ],
)
def test_an_unusable_root_is_refused(tmp_path, monkeypatch, path, create, error):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    with pytest.raises(error):
        FilesystemMailbox(path, create=create)
    assert names(tmp_path) == ["file"]


def test_a_reader_changes_nothing(tmp_path):
    (tmp_path / "key").write_bytes(b"x")
    box = FilesystemMailbox(tmp_path, create=False)
    assert (keys(box), get(box, "key"), get(box, "other")) == (["key"], b"x", None)
    assert names(tmp_path) == ["key"]


def test_a_large_object_is_not_copied_and_its_buffer_is_released(box):
    async def main():
        await box.put_if_absent("key", data)
        found = await box.get("key")
        return found.readonly and found == data

    data = bytearray(range(256)) * 40_000
    tracemalloc.start()
    try:
        assert asyncio.run(main())  # the pool's memory is mapped, so it is not traced
        assert tracemalloc.get_traced_memory()[1] < len(data) / 4
    finally:
        tracemalloc.stop()
    data.clear()  # raises while a view of it exists


def test_nothing_blocks_the_event_loop(box, monkeypatch):
    threads = set()

    def watched(real):
        return lambda *given: (threads.add(threading.current_thread()), real(*given))[1]

    async def main():
        with monkeypatch.context() as patch:
            for name in ("open", "stat", "lstat", "scandir", "unlink"):
                patch.setattr(os, name, watched(getattr(os, name)))
            await box.put_if_absent("a/b", b"x")
            await box.get("a/b")
            await box.list("a/")
            await box.delete(["a/b"])

    asyncio.run(main())
    assert threads
    assert threading.current_thread() not in threads


def test_a_listing_reads_only_folders_that_matter(box, tmp_path, monkeypatch):
    assert all(put(box, f"snapshots/{number:03d}/a.json") for number in range(12))
    scanned = []
    real = os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: scanned.append(Path(path).name) or real(path))
    assert len(keys(box, "snapshots/00", after="snapshots/007/a.json")) == 2
    assert scanned == ["snapshots", "007", "008", "009"]


def test_only_closed_folders_of_the_system_are_passed_over(box, tmp_path, monkeypatch):
    def scandir(path, real=os.scandir):
        return real(path) if Path(path) in (tmp_path, tmp_path / "a") else refuse(errno.EACCES)()

    monkeypatch.setattr(os, "scandir", scandir)
    put(box, "a/b")
    for name in ("lost+found", ".Trash-1000", "a/@eaDir"):
        (tmp_path / name).mkdir()
    assert keys(box) == ["a/b"]
    (tmp_path / "secret").mkdir()
    assert keys(box, "a") == ["a/b"]
    with pytest.raises(PermissionError):
        keys(box)


def test_bytes_and_names_are_flushed_before_a_put_returns(box, tmp_path, monkeypatch):
    """The file before it can be seen; then its folder, and each new folder in the one above."""
    log = []

    def record(name, real):
        def call(*given):
            real(*given)
            target = given[-1] if name == "link" else Path(f"/proc/self/fd/{given[0]}").readlink()
            log.append(f"{name} {os.path.relpath(target, tmp_path)}".partition(" .tmp/")[0])

        monkeypatch.setattr(os, name, call)

    for name in ("fdatasync", "fsync", "link"):
        record(name, getattr(os, name))
    for _ in range(2):
        log.clear()
        put(box, "a/b/one")
        assert log == ["fdatasync", "link a/b/one", "fsync a/b", "fsync .", "fsync a"]
        put(box, "a/b/two")
        assert log[5:] == ["fdatasync", "link a/b/two", "fsync a/b"]
        delete(FilesystemMailbox(tmp_path, create=False), "a/b/one", "a/b/two")


def test_names_are_utf8_in_any_locale(tmp_path):
    box = FilesystemMailbox(tmp_path / "läufe")
    put(box, "prüfung/köln")
    program = f"""
import asyncio, sys, gradientmail as gm
assert sys.getfilesystemencoding() == "ascii"
box, keys = gm.FilesystemMailbox({box.path!a}), {["prüfung/köln", "prüfung/東京"]!a}
assert [asyncio.run(box.put_if_absent(key, b"")) for key in keys] == [False, True]
assert asyncio.run(box.list("")) == keys
"""
    env = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    subprocess.run([sys.executable, "-c", program], env=env, check=True)
    assert keys(box) == ["prüfung/köln", "prüfung/東京"]


def test_a_mailbox_is_pickled_for_a_child_process_but_not_for_a_checkpoint(box):
    with pytest.raises(TypeError, match="pass its path"):
        pickle.dumps(box)
    child = multiprocessing.get_context("spawn").Process(target=put, args=(box, "a"))
    child.start()
    child.join()
    assert get(copy.deepcopy(box), "a") == b"x"


def test_a_mailbox_that_a_release_has_pickled_works(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert put(pickle.loads(Path(__file__).with_name("e221aca.pickle").read_bytes()), "a")
    assert (tmp_path / "run/a").read_bytes() == b"x"
