"""Mounts that lack a system call either work, or are refused with a way out."""

import asyncio
import errno
import fcntl
import os
from pathlib import Path

import pytest

from gradientmail import FilesystemMailbox
from gradientmail.commands import main
from gradientmail.commands.stores import checks
from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.filesystem import permissions, staging
from gradientmail.mailbox.filesystem.os_errors import translate
from gradientmail.mailbox.filesystem.permissions import Sharing
from gradientmail.mailbox.filesystem.synchronized import synchronized_by
from gradientmail.memory import budget
from gradientmail.runtime.mounts import mount_of


def refuse(monkeypatch, code, *calls):
    def refused(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(staging, "sharing_of", lambda *_: Sharing(0o020))  # as in a group's folder
    for call in calls:
        monkeypatch.setattr(os, call, refused)


def creates_once(folder):
    box = FilesystemMailbox(folder)
    return [asyncio.run(box.put_if_absent("a/b", b"x")) for _ in range(2)] == [True, False]


def test_fixed_modes(tmp_path, monkeypatch):
    refuse(monkeypatch, errno.EPERM, "link", "chmod", "fchmod")
    assert creates_once(tmp_path)


def test_links_only_within_a_folder(tmp_path, monkeypatch):
    def link(source, target, real=os.link):
        if Path(source).parent != Path(target).parent:
            raise OSError(errno.EXDEV, "as on AFS")
        real(source, target)

    monkeypatch.setattr(os, "link", link)
    with pytest.raises(OSError, match="cannot link between folders"):
        creates_once(tmp_path)


@pytest.mark.parametrize(
    ("code", "calls"), [(errno.ENOSYS, ("link", "rename")), (errno.EINVAL, ("write",))]
)
def test_a_missing_operation(tmp_path, monkeypatch, code, calls):
    with monkeypatch.context() as patch:
        refuse(patch, code, *calls)
        with pytest.raises(OSError, match="open the bucket itself"):
            creates_once(tmp_path)


@pytest.mark.parametrize(
    "top",
    [
        "/content/drive/MyDrive",
        "/mnt/g/Shared drives",
        "/Dropbox (Lab)",
        "/Google Drive",
        "/mnt/g/Meine Ablage",
    ],
)
def test_drives_without_a_mark(top):
    assert synchronized_by(f"{top}/run")


def mount(monkeypatch, folder, entry):
    device, read = folder.stat().st_dev, Path.read_text
    table = f"9 1 {os.major(device)}:{os.minor(device)} / /mnt rw - {entry} rw\n"
    monkeypatch.setattr(
        Path,
        "read_text",
        lambda path, *a, **kw: table if path.name == "mountinfo" else read(path, *a, **kw),
    )


@pytest.mark.parametrize(
    "entry",
    [
        "fuse.s3fs s3fs",
        "fuse.rclone remote:",
        "fuse.gcsfuse bucket",
        "fuse.seaweedfs filer:8888:/",
        "fuse mountpoint-s3",
        "fuse blobfuse2",
        "fuse.drive drive",
        "fuse https://me:secret@dav.example/",
    ],
)
def test_a_mounted_bucket_or_drive_opens_with_a_warning(tmp_path, monkeypatch, entry):
    mount(monkeypatch, tmp_path, entry)
    refuse(monkeypatch, errno.EIO, "link")
    assert creates_once(tmp_path)
    (caution,) = asyncio.run(FilesystemMailbox(tmp_path).cautions())
    assert "s3://" in caution.advice
    assert "secret" not in caution.detail


@pytest.mark.parametrize("entry", ["nfs4 s3fs:/x", "fuse.juicefs drive", "zfs drive", "tmpfs "])
def test_other_mounts_neither_warn_nor_give_up_links(tmp_path, monkeypatch, entry):
    mount(monkeypatch, tmp_path, entry)
    assert not asyncio.run(FilesystemMailbox(tmp_path).cautions())
    refuse(monkeypatch, errno.EIO, "link")
    with pytest.raises(MailboxUnavailable):
        FilesystemMailbox(tmp_path)


def test_a_dangling_link_as_scratch_is_named(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "gone")
    for folder in tmp_path / "link", tmp_path / "link/below":
        assert "gone, which does not exist" in budget._prepare(folder)
        assert main(["doctor", "--scratch", str(folder)]) != 0


def test_a_closed_folder_above_a_relative_path_is_named(tmp_path, monkeypatch, capsys):
    home = tmp_path / "home"
    (home / "project").mkdir(parents=True)
    monkeypatch.chdir(home / "project")

    def closed(real):
        def call(path, *more, **options):
            if str(path).startswith(f"{home}/"):
                raise PermissionError(errno.EACCES, "Permission denied", str(path))
            return real(path, *more, **options)

        return call

    for name in ("stat", "lstat", "mkdir"):
        monkeypatch.setattr(os, name, closed(getattr(os, name)))
    with pytest.raises(PermissionError) as caught:
        FilesystemMailbox("runs/x")
    assert f"cannot enter {home}," in str(caught.value)
    for command in ("status", "doctor"):
        assert main([command, "runs/x"]) == 1
        assert f"cannot enter {home}," in capsys.readouterr().err


@pytest.mark.parametrize("mode", [0o700, 0o2777])
def test_a_mount_that_forbids_deleting_fails_at_deletes_and_not_at_puts(
    mode, tmp_path, monkeypatch
):
    tmp_path.chmod(mode)
    with monkeypatch.context() as patch:
        refuse(patch, errno.EPERM, "unlink", "rmdir")
        patch.setattr(staging, "sharing_of", permissions.sharing_of)
        assert creates_once(tmp_path)
        with pytest.raises(PermissionError, match=r"while deleting.*must allow deleting"):
            asyncio.run(FilesystemMailbox(tmp_path).delete(["a/b"]))


@pytest.mark.parametrize("folder", ["run", "MyDrive/run"])
def test_a_mounted_drive_may_lose_the_run_of_one_machine(tmp_path, monkeypatch, folder):
    mount(monkeypatch, tmp_path, "fuse.rclone remote:")
    (caution,) = asyncio.run(FilesystemMailbox(tmp_path / folder).cautions())
    assert "the run may be lost, even with one machine" in caution.detail
    assert "alone" not in caution.advice


def test_the_doctor_warns_of_a_mount_once(tmp_path, monkeypatch, capsys):
    mount(monkeypatch, tmp_path, "fuse.rclone remote:")
    monkeypatch.setattr(checks, "RACES", 0)
    main(["doctor", str(tmp_path), "--keys=1", "--large=1", "--samples=1"])
    assert capsys.readouterr().out.count("rclone mounts this folder") == 1


def test_another_users_fuse_mount_is_named_and_not_the_folder_above_it(tmp_path, monkeypatch):
    mount = tmp_path / "mount"

    def closed(real):
        def call(path, *more, **options):
            if str(path).startswith(str(mount)):
                raise PermissionError(errno.EACCES, "Permission denied", str(path))
            return real(path, *more, **options)

        return call

    for name in ("stat", "lstat", "mkdir"):
        monkeypatch.setattr(os, name, closed(getattr(os, name)))
    with pytest.raises(PermissionError, match="allow_other") as caught:
        FilesystemMailbox(mount / "runs/x")
    assert f"cannot access {mount}." in str(caught.value)


def test_a_name_that_exfat_forbids_is_refused_at_once(tmp_path, monkeypatch):
    def like_exfat(call):
        def refusing(*paths, **options):
            if any(":" in str(path) for path in paths):
                raise FileNotFoundError(errno.ENOENT, "No such file or directory")
            return call(*paths, **options)

        return refusing

    monkeypatch.setattr("gradientmail.mailbox.filesystem.store.can_link", lambda _: False)
    for name in ("open", "rename", "mkdir"):
        monkeypatch.setattr(os, name, like_exfat(getattr(os, name)))
    box = FilesystemMailbox(tmp_path)
    with pytest.raises(ValueError, match="refuses a character"):
        asyncio.run(box.put_if_absent("units/0:shard", b""))
    assert asyncio.run(box.put_if_absent("units/what?", b""))
    assert not [path for path in (tmp_path / ".tmp").rglob("*") if path.is_file()]


def test_a_mount_point_with_what_looks_like_a_line_break(tmp_path, monkeypatch):
    device = tmp_path.stat().st_dev
    table = f"1 2 {os.major(device)}:{os.minor(device)} / /mnt/\x85sa rw - nfs4 host:/a rw\n"
    monkeypatch.setattr(Path, "read_text", lambda *_, **__: table)
    assert mount_of(tmp_path) == ("nfs4", "host:/a")


def test_a_root_whose_link_was_changed_says_so(tmp_path):
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    (link := tmp_path / "latest").symlink_to("first")
    box = FilesystemMailbox(link)
    asyncio.run(box.put_if_absent("a/b", b"x"))
    link.unlink()
    link.symlink_to("second")
    with pytest.raises(MailboxUnavailable, match=r"led to .*first, and now leads to .*second"):
        asyncio.run(box.put_if_absent("a/c", b"x"))


def test_a_root_with_a_character_that_the_mount_forbids(tmp_path, monkeypatch):
    def mkdir(path, *_):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)  # as exFAT says

    monkeypatch.setattr(os, "mkdir", mkdir)
    with pytest.raises(ValueError, match="refuses a character of this name"):
        FilesystemMailbox(tmp_path / "run-12:30")


def test_a_forbidden_rename_is_named():
    error = OSError(errno.EPERM, "", "own", None, "rounds")
    assert "must allow renaming" in str(translate(error, "writing", "rounds"))
    assert "renaming" not in str(translate(OSError(errno.EPERM, "", "own"), "writing", "rounds"))


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o775), (0o077, 0o770)])
def test_no_folder_is_renamed_on_glusterfs(umask, mode, tmp_path, monkeypatch):
    """Its replicas diverge if two machines rename folders onto one name."""
    tmp_path.chmod(0o2770)
    monkeypatch.setattr(permissions, "mount_of", lambda _: ("fuse.glusterfs", ""))
    monkeypatch.setattr(os, "rename", lambda *names: pytest.fail(f"renamed {names}"))
    before = os.umask(umask)
    try:
        assert creates_once(tmp_path)
    finally:
        assert os.umask(before) == umask
    assert (tmp_path / "a").stat().st_mode & 0o777 == mode


def test_a_failed_checksum_of_the_file_system_points_to_damage():
    error = translate(OSError(errno.EBADMSG, ""), "reading", "a")
    assert error.errno == errno.EBADMSG
    assert "may be damaged" in str(error)


@pytest.mark.parametrize("call", ["link", "open", "scandir"])
def test_on_glusterfs_another_users_new_folder_may_be_shared_late(call, tmp_path, monkeypatch):
    def refused_once(*_):
        monkeypatch.setattr(os, call, real)
        raise PermissionError(errno.EACCES, "denied")

    tmp_path.chmod(0o2770)
    box, real = FilesystemMailbox(tmp_path), getattr(os, call)
    monkeypatch.setattr(permissions, "mount_of", lambda _: ("fuse.glusterfs", ""))
    monkeypatch.setattr(os, call, refused_once)
    assert asyncio.run(box.put_if_absent("a/b", b"x"))
    assert list(asyncio.run(box.list("a/"))) == ["a/b"]


def test_on_glusterfs_a_folder_whose_maker_died_before_sharing_it_is_replaced(
    tmp_path, monkeypatch
):
    def is_closed(path, _=0):
        return Path(path).is_dir() and not Path(path).stat().st_mode & 0o020

    def link(source, target, real=os.link):
        if is_closed(Path(target).parent):
            raise PermissionError(errno.EACCES, "denied")
        real(source, target)

    tmp_path.chmod(0o2770)
    (tmp_path / "a").mkdir(0o755)
    monkeypatch.setattr(permissions, "mount_of", lambda _: ("fuse.glusterfs", ""))
    monkeypatch.setattr(permissions, "_is_closed", is_closed)
    monkeypatch.setattr(permissions.time, "sleep", lambda _: None)
    monkeypatch.setattr(os, "link", link)
    assert creates_once(tmp_path)


def test_on_glusterfs_a_write_reports_its_own_error(tmp_path, monkeypatch):
    """Otherwise the next ``close`` gets the error, and that may be one in a forked child."""

    def write(descriptor, data):
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_SYNC:
            raise OSError(errno.ENOSPC, "full")
        return len(data)

    monkeypatch.setattr(permissions, "mount_of", lambda _: ("fuse.glusterfs", ""))
    box = FilesystemMailbox(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write)
        with pytest.raises(OSError, match="is full"):
            asyncio.run(box.put_if_absent("a", b"x"))


def test_on_sshfs_a_write_whose_error_went_to_a_child_is_not_published(tmp_path, monkeypatch):
    monkeypatch.setattr(staging, "mount_of", lambda _: ("fuse.sshfs", ""))
    assert creates_once(tmp_path)
    monkeypatch.setattr(staging, "flush", lambda descriptor: os.ftruncate(descriptor, 1))
    with pytest.raises(MailboxUnavailable):
        asyncio.run(FilesystemMailbox(tmp_path).put_if_absent("c", b"xyz"))
    assert not (tmp_path / "c").exists()


@pytest.mark.parametrize(
    ("mode", "umask", "wanted"),
    [(0o2770, 0o022, "007"), (0o2775, 0o022, "002"), (0o2770, 0o002, ""), (0o755, 0o077, "")],
)
def test_the_settings_that_glusterfs_needs_are_named(mode, umask, wanted, tmp_path, monkeypatch):
    tmp_path.chmod(mode)
    monkeypatch.setattr(permissions, "mount_of", lambda _: ("fuse.glusterfs", ""))
    before = os.umask(umask)
    try:
        first, *others = asyncio.run(FilesystemMailbox(tmp_path).cautions())
    finally:
        os.umask(before)
    assert first.advice.startswith("use only a volume of the type Replicate")
    assert [one.advice for one in others] == [f"start all nodes with umask {wanted}"] * bool(wanted)


def test_closing_an_object_that_was_swept_meanwhile_is_no_error(tmp_path, monkeypatch):
    def close(descriptor, real=os.close):
        is_object = os.path.samestat(os.fstat(descriptor), (tmp_path / "a").stat())
        real(descriptor)
        if is_object:
            raise FileNotFoundError(errno.ENOENT, "as on GlusterFS")

    box = FilesystemMailbox(tmp_path)
    assert asyncio.run(box.put_if_absent("a", b"x"))
    with monkeypatch.context() as patch:
        patch.setattr(os, "close", close)
        assert bytes(asyncio.run(box.get("a"))) == b"x"
        assert not asyncio.run(box.put_if_absent("a", b"y"))
