"""Network and FUSE mounts, by the way in which their system calls differ from a local disk's."""

import asyncio
import errno
import hashlib
import os
from pathlib import Path

import pytest
from tests.mailbox.filesystem.folders import delete, get, keys, names, put, refuse

from gradientmail import FilesystemMailbox, MailboxRefused, MailboxUnavailable
from gradientmail.utils.mounts import mount_of


@pytest.fixture
def box(tmp_path):
    return FilesystemMailbox(tmp_path)


def without_links(folder, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "link", refuse(errno.ENOTSUP))
        return FilesystemMailbox(folder)


def turn_of(root, key):
    """Every release names a key's turn so."""
    return root / ".tmp" / f"turn-{hashlib.sha256(key.encode()).hexdigest()}"


@pytest.mark.parametrize(
    ("call", "code"), [("link", errno.EEXIST), ("link", errno.EIO), ("rename", errno.EIO)]
)
def test_a_link_whose_answer_was_lost_counts_as_created(tmp_path, monkeypatch, call, code):
    box = FilesystemMailbox(tmp_path) if call == "link" else without_links(tmp_path, monkeypatch)

    def unheard(source, target, real=getattr(os, call)):  # noqa: B008
        real(source, target)
        if target.endswith("/key"):
            refuse(code)()

    monkeypatch.setattr(os, call, unheard)
    assert (put(box, "key", b"1"), put(box, "key", b"2"), get(box, "key")) == (True, False, b"1")


def test_names_that_nfs_remembers_as_missing_are_asked_for_again(box, tmp_path, monkeypatch):
    """The object stays hidden until its folder is opened."""
    is_hidden = True

    def remembering(real):
        def call(path, *more):
            nonlocal is_hidden
            if real.__name__ == "open" and path == f"{tmp_path}/a":
                is_hidden = False
            if is_hidden and str(path).startswith(f"{tmp_path}/a/"):
                refuse(errno.ENOENT)()
            return real(path, *more)

        return call

    put(box, "a/key")
    renaming = without_links(tmp_path, monkeypatch)
    for name in ("open", "scandir", "unlink", "lstat"):
        monkeypatch.setattr(os, name, remembering(getattr(os, name)))
    for call, expected in [
        (lambda: put(renaming, "a/key", b"other"), False),
        (lambda: get(box, "a/key"), b"x"),
        (lambda: keys(box, "a/"), ["a/key"]),
        (lambda: delete(box, "a/key"), None),
    ]:
        is_hidden = True
        assert call() == expected
    assert names(tmp_path) == [".tmp"]


def test_sshfs_says_not_permitted_of_a_name_that_exists(tmp_path, monkeypatch):
    def mkdir(path, real=os.mkdir):
        return refuse(errno.EPERM)() if Path(path).exists() else real(path)

    def link(_, target):
        Path(target).write_bytes(b"theirs")
        refuse(errno.EPERM)()

    monkeypatch.setattr(os, "mkdir", mkdir)
    assert put(FilesystemMailbox(tmp_path), "a/b/key")
    assert put(box := FilesystemMailbox(tmp_path), "a/c/key")
    monkeypatch.setattr(os, "link", link)
    assert (put(box, "key"), get(box, "key")) == (False, b"theirs")


@pytest.mark.parametrize("call", ["fstat", "readv"])
def test_a_read_copes_with_a_file_that_another_machine_deletes_while_it_is_open(
    box, tmp_path, monkeypatch, call
):
    def deleted(*_):
        monkeypatch.undo()
        (tmp_path / "key").unlink()
        refuse(errno.ENOENT)()

    put(box, "key")
    monkeypatch.setattr(os, call, deleted)
    assert get(box, "key") is None


def test_a_read_copes_with_a_size_that_the_mount_corrects_meanwhile(box, tmp_path, monkeypatch):
    def read(descriptor, buffers, real=os.readv):
        count = real(descriptor, buffers)
        os.truncate(tmp_path / "key", 2)
        return count

    put(box, "key", b"{}" + bytes(50))
    monkeypatch.setattr(os, "readv", read)
    assert get(box, "key") == b"{}"


def test_a_write_that_fails_silently_is_not_published(box, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", lambda descriptor: os.ftruncate(descriptor, 2))
    with pytest.raises(MailboxUnavailable):
        put(box, "key", b"whole")
    assert keys(box) == []


def test_a_mount_with_fixed_modes_works(tmp_path, monkeypatch):
    tmp_path.chmod(0o777)
    for call in ("link", "chmod", "chown"):
        monkeypatch.setattr(os, call, refuse(errno.EPERM))
    box = FilesystemMailbox(tmp_path)
    assert (put(box, "a/b"), put(box, "a/b")) == (True, False)
    assert names(tmp_path / ".tmp") == ["no-links"]


def test_a_writer_without_hard_links_is_safe_against_one_that_has_them(box, tmp_path, monkeypatch):
    renaming = without_links(tmp_path, monkeypatch)
    won = []

    def rename(source, target, real=os.rename):
        if target.endswith("/key") and not won:  # after the check that there is no such object
            won.append(None)
            won[0] = put(box, "key", b"linked")
        real(source, target)

    monkeypatch.setattr(os, "rename", rename)
    assert [put(renaming, "key", b"renamed"), *won, get(box, "key")] == [True, False, b"renamed"]


@pytest.mark.parametrize(("name", "winner"), [("dead", b"theirs"), ("._companion", b"mine")])
@pytest.mark.parametrize("code", [errno.ENOTEMPTY, errno.EPERM])
def test_an_abandoned_turn_does_not_block_a_put(tmp_path, monkeypatch, name, winner, code):
    box = without_links(tmp_path, monkeypatch)
    turn = turn_of(tmp_path, "key")
    turn.mkdir()
    (turn / name).write_bytes(b"theirs")

    def rename(source, target, real=os.rename):
        return refuse(code)() if target == str(turn) and turn.exists() else real(source, target)

    monkeypatch.setattr(os, "rename", rename)
    assert (put(box, "key", b"mine"), get(box, "key")) == (winner == b"mine", winner)


def test_a_mount_that_drops_during_a_turn_is_an_outage_and_no_win(tmp_path, monkeypatch):
    box = without_links(root := tmp_path / "run", monkeypatch)

    def rename(source, target, real=os.rename):
        real(source, target)
        real(root, tmp_path / "away") if "/turn-" in target else None
        root.mkdir(exist_ok=True)

    monkeypatch.setattr(os, "rename", rename)
    with pytest.raises(MailboxUnavailable, match="not mounted"):
        put(box, "key")


def test_a_mount_that_cannot_create_once_is_refused(tmp_path, monkeypatch):
    def displacing(source, target, real=os.rename):
        if Path(target).exists():
            real(target, f"{target}.displaced")
        real(source, target)

    monkeypatch.setattr(os, "link", refuse(errno.ENOSYS))
    monkeypatch.setattr(os, "rename", displacing)
    with pytest.raises(MailboxRefused, match="workaround=rename"):
        FilesystemMailbox(tmp_path)
    monkeypatch.setattr(os, "rename", refuse(errno.ENOSYS))
    with pytest.raises(OSError, match="open the bucket itself"):
        FilesystemMailbox(tmp_path)


# Cautions


def details(folder):
    return [caution.detail for caution in asyncio.run(FilesystemMailbox(folder).cautions())]


def mount(monkeypatch, folder, kind):
    device = f"{os.major(folder.stat().st_dev)}:{os.minor(folder.stat().st_dev)}"
    table = f"1 0 9999:9 / / rw - ext4 /dev/a rw\n2 1 {device} / /a\x1db rw - {kind} source rw\n"
    monkeypatch.setattr(Path, "read_text", lambda *_: table)


def test_a_mounted_bucket_opens_with_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", refuse(errno.EIO))
    mount(monkeypatch, tmp_path, "nfs4")
    assert mount_of(tmp_path) == ("nfs4", "source")
    with pytest.raises(MailboxUnavailable):  # an outage must not end the use of links
        FilesystemMailbox(tmp_path)
    mount(monkeypatch, tmp_path, "fuse.rclone")
    assert ["rclone" in detail for detail in details(tmp_path)] == [True]


def test_a_synchronized_folder_gets_a_warning_also_behind_a_link(tmp_path):
    (tmp_path / "synced/runs").mkdir(parents=True)
    (tmp_path / "link").symlink_to("synced/runs")
    assert details(tmp_path / "link/one") == []
    (tmp_path / "synced/.stfolder").mkdir()
    assert ["Syncthing" in detail for detail in details(tmp_path / "link/one")] == [True]


def test_a_folder_of_the_run_that_was_moved_is_a_fault(box, tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "blobs").symlink_to("elsewhere")
    assert [caution.blocks_run for caution in asyncio.run(box.cautions())] == [True]
