"""The store in a folder when the system refuses, or the folder goes away."""

import errno
import os
import shutil
import time
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from tests.mailbox.filesystem.folders import delete, get, keys, names, put, refuse

from gradientmail import FilesystemMailbox, MailboxUnavailable, Session
from gradientmail.mailbox.base import Unreadable
from gradientmail.mailbox.filesystem import staging
from gradientmail.patterns.barrier import Barrier
from gradientmail.patterns.shared_queue import shared_queue

ERRORS = {
    errno.EIO: MailboxUnavailable,
    errno.ESTALE: MailboxUnavailable,
    errno.ENOSPC: OSError,
    errno.EDQUOT: OSError,
    errno.EACCES: PermissionError,
    errno.ENAMETOOLONG: ValueError,
}


@pytest.fixture
def root(tmp_path):
    return tmp_path / "run"


@pytest.fixture
def box(root):
    """A mailbox with the object ``a/key``."""
    opened = FilesystemMailbox(root)
    assert put(opened, "a/key", b"data")
    return opened


@pytest.mark.parametrize("call", ["write", "fdatasync", "link", "open", "mkdir"])
def test_a_failed_put_leaves_nothing(box, root, monkeypatch, call):
    for code, error in ERRORS.items():
        with monkeypatch.context() as patch:
            patch.setattr(os, call, refuse(code))
            with pytest.raises(error, match=os.strerror(code)) as caught:
                put(box, "new/key")
        assert (type(caught.value), getattr(caught.value, "errno", code)) == (error, code)
        assert (keys(box), names(root / ".tmp")) == (["a/key"], [])
    assert put(box, "new/key")


@pytest.mark.parametrize(
    ("call", "operation"), [("open", get), ("readv", get), ("scandir", keys), ("unlink", delete)]
)
def test_other_operations_translate_their_errors_too(box, monkeypatch, call, operation):
    for code in errno.ESTALE, errno.EACCES:
        with monkeypatch.context() as patch:
            patch.setattr(os, call, refuse(code))
            with pytest.raises(ERRORS[code], match=os.strerror(code)):
                operation(box, "a/key")


def test_a_bad_sector_may_be_damage(box, monkeypatch):
    monkeypatch.setattr(os, "readv", refuse(errno.EIO))
    with pytest.raises(Unreadable):
        get(box, "a/key")


def test_putting_an_existing_key_needs_no_space(box, monkeypatch):
    monkeypatch.setattr(os, "write", refuse(errno.ENOSPC))
    assert put(box, "a/key") is False


def test_a_read_only_folder_can_be_read(tmp_path, monkeypatch):
    (tmp_path / "key").write_bytes(b"data")
    monkeypatch.setattr(os, "mkdir", refuse(errno.EROFS))
    box = FilesystemMailbox(tmp_path)
    assert (get(box, "key"), get(box, "missing"), keys(box)) == (b"data", None, ["key"])
    with pytest.raises(OSError, match="Read-only file system"):
        put(box, "new")


def assert_unavailable(box):
    for call in put, get, keys, delete:
        with pytest.raises(MailboxUnavailable, match="not mounted"):
            call(box, "a/other")


def test_a_lost_root_is_not_made_again(box, root, tmp_path):
    root.rename(tmp_path / "away")
    assert_unavailable(box)
    assert box.was_deleted()
    (root / "logs").mkdir(parents=True)  # as a bare mount point that another program writes to
    assert_unavailable(box)
    assert names(root) == ["logs"]
    (tmp_path / "away/a").rename(root / "a")  # it is back, though without .tmp
    assert (put(box, "a/other"), get(box, "a/key")) == (True, b"data")


def test_a_run_below_the_bare_mount_point_is_not_used(root, tmp_path, monkeypatch):
    def on_share(path, real=os.stat, **options):
        found = list(real(path, **options))
        found[2] += is_mounted and str(path).startswith(str(root))  # st_dev
        return os.stat_result(found)

    is_mounted = True
    monkeypatch.setattr(os, "stat", on_share)
    box = FilesystemMailbox(root)
    root.rename(tmp_path / "away")
    is_mounted = False
    put(FilesystemMailbox(root), "a/other")
    assert_unavailable(box)
    assert not box.was_deleted()
    is_mounted = True
    assert put(box, "new")


def test_a_barrier_or_a_queue_makes_no_second_mailbox_while_the_share_is_away(root, tmp_path):
    with Session({"w": np.zeros(2, np.float32)}, root):
        root.rename(tmp_path / "away")
        Barrier(mailbox=str(root), learner_id="a")
        shared_queue({"unit": 1}, mailbox=root, learner_id="a", load=str)
        is_made = root.exists()
        (tmp_path / "away").replace(tmp_path / "other" if is_made else root)
    assert not is_made


def test_a_user_may_remove_the_temporary_files(box, root, monkeypatch):
    def link(source, target, real=os.link):
        monkeypatch.undo()
        shutil.rmtree(root / ".tmp")
        real(source, target)

    monkeypatch.setattr(os, "link", link)
    with pytest.raises(MailboxUnavailable):
        put(box, "b")
    assert (put(box, "b"), keys(box)) == (True, ["a/key", "b"])


def test_opening_removes_what_dead_writers_left_and_nothing_else(box, root):
    host = staging._host()
    dead = 2**22 + 1
    old = time.time() - staging.OLD_SECONDS - 60
    local = f"{host}-{dead}-{'a' * 16}"
    remote = f"other-{dead}-{'b' * 16}"
    turn = f"turn-{'1' * 64}"
    is_kept_by_name = {
        local: (False, False),  # when it is new, and when it is old
        f"{local}.d/{local}": (False, False),
        f"{turn}/{local}": (False, False),
        f"{host}-{os.getpid()}-{'c' * 16}": (True, False),
        remote: (True, False),
        f"{turn}/{remote}": (True, False),
        "draft.txt": (True, True),
        "turn-1/notes": (True, True),
    }
    for name in is_kept_by_name:
        (root / ".tmp" / name).parent.mkdir(exist_ok=True)
        (root / ".tmp" / name).touch()
    for is_old in False, True:
        FilesystemMailbox(root)
        files = [path for path in (root / ".tmp").rglob("*") if path.is_file()]
        kept = {name for name, is_kept in is_kept_by_name.items() if is_kept[is_old]}
        assert {str(path.relative_to(root / ".tmp")) for path in files} == kept
        list(map(partial(os.utime, times=(old, old)), files))
    assert names(root / ".tmp") == ["draft.txt", "turn-1"]


def test_a_machine_of_the_same_name_keeps_its_unfinished_files(box, root, monkeypatch):
    """Machines from one image share their name and PID namespace, but not their processes."""
    (waiting := root / ".tmp" / f"{staging._host()}-{2**22 + 1}-{'a' * 16}").touch()
    monkeypatch.setattr(Path, "read_bytes", lambda _: b"another boot id")
    FilesystemMailbox(root)
    assert waiting.exists()
