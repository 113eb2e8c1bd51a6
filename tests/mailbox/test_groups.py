"""In a group's folder, new objects are open to that group and to no other."""

import asyncio
import os
import stat
import subprocess
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unicodedata import normalize

import pytest

from gradientmail import FilesystemMailbox, MailboxUnavailable
from gradientmail.mailbox.filesystem.os_errors import SHARE_RUN

OWNER, EVERYBODY, TEAM = 4001, 100, 5000
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@pytest.fixture
def root():
    before = os.umask(0o022)
    with TemporaryDirectory() as folder:  # other users cannot enter pytest's folders
        yield Path(folder)
    os.umask(before)


@contextmanager
def as_owner(*groups):
    before = os.getgroups(), os.getegid()
    os.setgroups(groups)
    os.setegid(EVERYBODY)
    os.seteuid(OWNER)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(before[1])
        os.setgroups(before[0])


def put(box, key):
    assert asyncio.run(box.put_if_absent(key, b"x"))


def access(path):
    return path.stat().st_gid, stat.S_IMODE(path.stat().st_mode)


@as_root
@pytest.mark.parametrize(
    ("mode", "groups", "folder", "file"),
    [
        (0o2775, [TEAM], (TEAM, 0o2775), (TEAM, 0o664)),
        (0o775, [TEAM], (TEAM, 0o775), (TEAM, 0o664)),
        (0o2775, [], (TEAM, 0o2755), (TEAM, 0o644)),  # a chmod would clear the setgid bit
        (0o775, [], (EVERYBODY, 0o755), (EVERYBODY, 0o644)),
        (0o777, [], (EVERYBODY, 0o777), (EVERYBODY, 0o666)),
        (0o755, [TEAM], (EVERYBODY, 0o755), (EVERYBODY, 0o644)),
    ],
)
def test_only_the_roots_group_gets_its_permissions(root, mode, groups, folder, file):
    put(FilesystemMailbox(root / "imports"), "a")  # the other user may be unable to import
    os.chown(root, OWNER, TEAM)
    root.chmod(mode)
    with as_owner(*groups):
        put(FilesystemMailbox(root), "a/b/c")
    assert [access(root / name) for name in ("a", "a/b", "a/b/c")] == [folder, folder, file]


@as_root
def test_a_new_root_keeps_the_group_of_a_folder_whose_owner_is_no_member(root):
    put(FilesystemMailbox(root / "imports"), "a")
    os.chown(root, OWNER, TEAM)
    root.chmod(0o2775)
    with as_owner():
        put(FilesystemMailbox(root / "run"), "a/b")
    assert access(root / "run/a") == (TEAM, 0o2755)


def test_a_run_that_is_shared_while_it_is_open_stays_shared(root):
    root.chmod(0o755)
    box = FilesystemMailbox(root)
    for mode, key, folder, file in ((0o775, "a", 0o775, 0o664), (0o755, "b", 0o755, 0o644)):
        root.chmod(mode)
        put(box, f"{key}/x")
        assert (access(root / key)[1], access(root / key / "x")[1]) == (folder, file)


def test_the_advised_commands_share_a_run_whose_root_is_a_link(root):
    put(FilesystemMailbox(root / "real"), "a/b")
    (root / "link").symlink_to("real")
    group = TEAM if os.geteuid() == 0 else os.getegid()
    commands = SHARE_RUN.replace("GROUP", str(group)).replace("RUN", "link")
    subprocess.run(["sh", "-ec", commands], cwd=root, check=True)
    assert access(root / "real/a") == (group, 0o2775)


@as_root
def test_sharing_goes_on_after_the_run_was_write_protected(root):
    put(FilesystemMailbox(root / "imports"), "a")
    os.chown(root, OWNER, TEAM)
    root.chmod(0o2775)
    with as_owner(TEAM):
        box = FilesystemMailbox(root)
        (root / ".tmp").chmod(0o2555)
        for mode in (0o2555, 0o2775):  # chmod -R reaches the root first
            root.chmod(mode)
            with pytest.raises((PermissionError, MailboxUnavailable)):
                put(box, "a/b")
        (root / ".tmp").chmod(0o2775)
        put(box, "a/b")
    assert access(root / "a") == (TEAM, 0o2775)


@as_root
@pytest.mark.parametrize(
    ("mode", "groups", "warnings"), [(0o2775, [], 1), (0o2775, [TEAM], 0), (0o775, [], 0)]
)
def test_a_process_outside_the_group_says_that_it_cannot_share(
    root, caplog, mode, groups, warnings
):
    put(FilesystemMailbox(root / "imports"), "a")
    os.chown(root, OWNER, TEAM)
    root.chmod(0o755)
    with as_owner(*groups):
        box = FilesystemMailbox(root)
    root.chmod(mode)
    with as_owner(*groups):
        put(box, "a/b")
        put(box, "a/c")
    assert caplog.text.count(f"this process is not in group {TEAM}") == warnings


@as_root
@pytest.mark.parametrize(("there", "typed"), [("NFD", "NFC"), ("NFC", "NFD")])
def test_another_unicode_form_is_found_in_a_folder_that_cannot_be_listed(root, there, typed):
    put(FilesystemMailbox(root / normalize(there, "Läufe")), "a")
    root.chmod(0o711)
    with as_owner():
        assert asyncio.run(FilesystemMailbox(root / normalize(typed, "Läufe")).get("a")) == b"x"


@as_root
@pytest.mark.parametrize("mode", [0o755, 0o700])
@pytest.mark.parametrize("below", ["runs", "runs/one/two"])
def test_a_folder_that_another_user_is_about_to_share_is_waited_for(root, monkeypatch, below, mode):
    def share(_):
        os.seteuid(0)
        (root / "runs").chmod(0o2775)
        os.seteuid(OWNER)

    put(FilesystemMailbox(root / "imports"), "a")
    os.chown(root, 0, TEAM)
    root.chmod(0o2775)
    (root / "runs").mkdir(mode)
    monkeypatch.setattr("time.sleep", share)
    with as_owner(TEAM):
        put(FilesystemMailbox(root / below), "a")
    assert access(root / below) == (TEAM, 0o2775)
