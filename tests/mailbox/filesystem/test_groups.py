"""In a group's folder, new objects are open to that group and to no other."""

import asyncio
import errno
import os
import stat
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from tests.mailbox.filesystem.folders import get, keys, put, refuse

from gradientmail import FilesystemMailbox

OWNER = 4001
OTHER = 4002
EVERYBODY = 100
TEAM = 5000
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@pytest.fixture
def root(tmp_path):
    put(FilesystemMailbox(tmp_path), "a")  # the other users may be unable to import
    before = os.umask(0o022)
    with TemporaryDirectory() as folder:  # they cannot enter pytest's folders
        yield Path(folder)
    os.umask(before)


@pytest.fixture
def shared(root):
    os.chown(root, OWNER, TEAM)
    root.chmod(0o2770)
    return root


@contextmanager
def as_user(user, *groups):
    before = os.getgroups(), os.getegid()
    os.setgroups(groups)
    os.setegid(EVERYBODY)
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(before[1])
        os.setgroups(before[0])


def access(path):
    return path.stat().st_gid, stat.S_IMODE(path.stat().st_mode)


@as_root
@pytest.mark.parametrize(
    ("mode", "groups", "folder", "file"),
    [
        (0o2775, [TEAM], (TEAM, 0o2775), (TEAM, 0o664)),
        (0o2770, [TEAM], (TEAM, 0o2775), (TEAM, 0o664)),
        (0o777, [], (EVERYBODY, 0o755), (EVERYBODY, 0o644)),
        (0o755, [TEAM], (EVERYBODY, 0o755), (EVERYBODY, 0o644)),
    ],
)
@pytest.mark.one_case
def test_only_the_roots_group_gets_its_permissions(shared, mode, groups, folder, file):
    shared.chmod(mode)
    with as_user(OWNER, *groups):
        put(FilesystemMailbox(shared), "a/b/c")
    assert [access(shared / name) for name in ("a", "a/b", "a/b/c")] == [folder, folder, file]


def test_files_follow_the_umask_unless_the_root_is_set_up_for_a_group(root):
    os.umask(0o077)
    box = FilesystemMailbox(root)
    for mode in 0o755, 0o777, 0o2755, 0o2775:
        root.chmod(mode)
        put(box, f"{mode}/x")
        found = access(root / f"{mode}")[1] & 0o777, access(root / f"{mode}/x")[1]
        assert found == ((0o770, 0o660) if mode == 0o2775 else (0o700, 0o600))


@pytest.mark.parametrize(("above", "mode"), [(0o2770, 0o775), (0o1777, 0o755)])
def test_a_new_root_is_shared_only_in_a_groups_folder(root, above, mode):
    root.chmod(above)
    FilesystemMailbox(root / "runs/one")
    assert access(root / "runs/one")[1] & 0o777 == mode


@as_root
@pytest.mark.parametrize("has_links", [True, False])
def test_two_users_write_into_each_others_folders(shared, monkeypatch, has_links):
    os.umask(0o077)
    if not has_links:
        monkeypatch.setattr(os, "link", refuse(errno.ENOSYS))
    for user in OWNER, OTHER:
        with as_user(user, TEAM):
            box = FilesystemMailbox(shared / "run")
            assert (put(box, f"a/b/{user}"), get(box, f"a/b/{OWNER}")) == (True, b"x")


@as_root
@pytest.mark.parametrize("mode", [0o755, 0o700])
@pytest.mark.parametrize(("below", "key"), [("", "new/a"), ("new", "a"), ("new/one/two", "a")])
@pytest.mark.one_case
def test_a_folder_that_is_about_to_be_shared_is_waited_for(shared, monkeypatch, below, key, mode):
    def share(_):
        os.seteuid(0)
        (shared / "new").chmod(0o2770)
        os.seteuid(OTHER)

    (shared / "new").mkdir(mode)
    monkeypatch.setattr("time.sleep", share)
    with as_user(OTHER, TEAM):
        assert put(FilesystemMailbox(shared / below), key)


@as_root
def test_a_folder_that_stays_closed_is_replaced_only_if_it_is_empty(shared, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _: None)
    for name in "claims", "rounds":
        (shared / name).mkdir(0o755)
    (shared / "rounds/0").touch()
    with as_user(OTHER, TEAM):
        box = FilesystemMailbox(shared)
        assert put(box, "claims/1/a")
        with pytest.raises(PermissionError, match="chgrp -R"):
            put(box, "rounds/1")
        assert [caution.blocks_run for caution in asyncio.run(box.cautions())] == [True]


@as_root
def test_a_stop_request_of_another_user_keeps_the_leases_listable(root):
    os.chown(root, OWNER, EVERYBODY)
    os.umask(0o077)
    with as_user(OWNER):
        put(box := FilesystemMailbox(root), "leases/a/1")
    put(FilesystemMailbox(root), "leases/_stop/1")
    with as_user(OWNER):
        assert keys(box, "leases/") == ["leases/_stop/1", "leases/a/1"]
