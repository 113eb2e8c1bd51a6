"""The store in a folder when the system refuses: what is raised, and that nothing is left."""

# ruff: noqa: PTH108, PTH208 - system calls are what is tested.

import asyncio
import errno
import os
import shutil
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from gradientmail import Session
from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox import FilesystemMailbox
from gradientmail.mailbox.filesystem import placing, staging
from gradientmail.mailbox.filesystem.os_errors import (
    ADVICE,
    CONFLICT,
    NAMING,
    UNAVAILABLE,
    translate,
)
from gradientmail.patterns.barrier import Barrier
from gradientmail.patterns.shared_queue import shared_queue
from gradientmail.testing.mailbox_races import content


def run[T](main: Coroutine[Any, Any, T]) -> T:
    return asyncio.run(main)


def refuse(code: int) -> Callable[..., Any]:
    def call(*_arguments: Any, **_options: Any) -> Any:
        raise OSError(code, os.strerror(code))

    return call


def test_what_was_done_is_said_without_a_path_to_end_with() -> None:
    error = translate(OSError(errno.EACCES, ""), "deleting in", "/the/path")
    assert "denied while deleting; this user" in str(error)
    away = translate(OSError(errno.EIO, ""), "deleting in", "/the/path")
    assert str(away).startswith("deleting in /the/path: ")


@pytest.mark.parametrize("code", sorted(errno.errorcode), ids=lambda code: errno.errorcode[code])
def test_every_errno_has_one_treatment(code: int) -> None:
    error = translate(OSError(code, os.strerror(code)), "putting", "/the/path")
    assert "/the/path" in str(error)
    assert os.strerror(code) in str(error) or code in CONFLICT
    kinds = [code in table for table in (UNAVAILABLE, NAMING, CONFLICT, ADVICE)]
    assert sum(kinds) <= 1
    if code in UNAVAILABLE:
        assert type(error) is MailboxUnavailable
    elif code in NAMING | CONFLICT:
        assert type(error) is ValueError
    else:
        assert isinstance(error, OSError)
        assert (error.errno, error.filename) == (code, "/the/path")
        assert ADVICE.get(code, "") in str(error)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("EIO", MailboxUnavailable),
        ("ESTALE", MailboxUnavailable),
        ("ETIMEDOUT", MailboxUnavailable),
        ("ENOTCONN", MailboxUnavailable),
        ("ENOSPC", OSError),
        ("EDQUOT", OSError),
        ("EFBIG", OSError),
        ("EROFS", OSError),
        ("EACCES", PermissionError),
        ("EMFILE", OSError),
        ("ENAMETOOLONG", ValueError),
    ],
)
@pytest.mark.parametrize("call", ["write", "fdatasync", "close", "link", "open", "mkdir", "lstat"])
def test_failed_put_leaves_nothing(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    call: str,
    name: str,
    expected: type[Exception],
) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    real_close = os.close
    with monkeypatch.context() as patch:
        failing = refuse(getattr(errno, name))

        def close(descriptor: int) -> None:
            real_close(descriptor)
            failing()

        patch.setattr(os, call, close if call == "close" else failing)
        with pytest.raises(expected) as caught:
            mailbox._put("folder/key", b"data" * 1000, staging.threading.Event())
    assert type(caught.value) is type(translate(OSError(getattr(errno, name), ""), "", ""))
    assert os.listdir(tmp_path / ".tmp") == []
    assert run(mailbox.list("")) == []
    assert run(mailbox.put_if_absent("folder/key", b"data")) is True


@pytest.mark.parametrize("call", ["open", "readv", "scandir", "unlink"])
def test_other_operations_translate_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    run(mailbox.put_if_absent("a/key", b"data"))

    async def operate() -> None:
        if call == "scandir":
            await mailbox.list("a/")
        elif call == "unlink":
            await mailbox.delete(["a/key"])
        else:
            await mailbox.get("a/key")

    for code, expected in ((errno.ESTALE, MailboxUnavailable), (errno.EACCES, PermissionError)):
        with monkeypatch.context() as patch:
            patch.setattr(os, call, refuse(code))
            with pytest.raises(expected, match=os.strerror(code)):
                run(operate())
    assert run(mailbox.list("a/")) == ["a/key"]


@pytest.mark.parametrize("code", [errno.EEXIST, errno.EIO, errno.ETIMEDOUT, errno.ESTALE])
def test_link_that_landed_unheard_is_a_win(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """NFS sends a request again when the answer is lost, and finds its own link."""
    mailbox = FilesystemMailbox(tmp_path)
    real = os.link

    def link(source: str, target: str) -> None:
        real(source, target)
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr(placing.os, "link", link)
        assert run(mailbox.put_if_absent("key", b"data")) is True
        assert run(mailbox.put_if_absent("key", b"other")) is False
    assert content(run(mailbox.get("key"))) == b"data"


@pytest.mark.parametrize("is_deleted", [False, True])
def test_sshfs_reports_a_lost_race_as_not_permitted(tmp_path, monkeypatch, is_deleted) -> None:
    mailbox, real, lost = FilesystemMailbox(tmp_path), os.link, []

    def link(source, target):
        if lost:
            return real(source, target)
        lost.append(target)
        if not is_deleted:
            Path(target).write_bytes(b"theirs")
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(placing.os, "link", link)
    assert run(mailbox.put_if_absent("key", b"mine")) is is_deleted
    assert content(run(mailbox.get("key"))) == (b"mine" if is_deleted else b"theirs")


def test_older_sshfs_reports_an_existing_folder_as_not_permitted(tmp_path, monkeypatch) -> None:
    real = os.mkdir

    def mkdir(path):
        if Path(path).is_dir():
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))
        real(path)

    FilesystemMailbox(tmp_path)
    monkeypatch.setattr(os, "mkdir", mkdir)
    mailbox = FilesystemMailbox(tmp_path)
    assert run(mailbox.put_if_absent("a/b/key", b"1"))
    assert run(mailbox.put_if_absent("a/c/key", b"2"))


def test_rename_that_landed_unheard_is_a_win(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without hard links: the file is not there to be taken back, so it has its name."""
    mailbox = FilesystemMailbox(tmp_path)
    mailbox._links = False
    real = os.rename

    def rename(source: str, target: str) -> None:
        real(source, target)
        if target == str(tmp_path / "key"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(placing.os, "rename", rename)
        assert run(mailbox.put_if_absent("key", b"data")) is True
    assert content(run(mailbox.get("key"))) == b"data"


def test_turn_that_nobody_ends_is_no_hindrance(tmp_path: Path) -> None:
    """A writer elsewhere may die with its turn after an object came from another store."""
    (tmp_path / "turn").mkdir()
    for name in ("turn/elsewhere", "source", "target"):
        (tmp_path / name).write_bytes(name.encode())
    source, target, turn = (str(tmp_path / name) for name in ("source", "target", "turn"))
    assert placing.rename_once(source, target, turn, os.mkdir) is False
    assert (tmp_path / "target").read_bytes() == b"target"
    assert sorted(os.listdir(tmp_path)) == ["target", "turn"]


def test_names_that_nfs_remembers_as_missing_are_asked_for_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client to which everything is missing until the folders above have been opened anew."""
    mailbox = FilesystemMailbox(tmp_path)
    opened: list[str] = []

    def remembering(name: str) -> Callable[..., Any]:
        real = getattr(os, name)

        def call(path: str, *arguments: Any, **options: Any) -> Any:
            below = os.path.relpath(path, tmp_path)
            hidden = below == "a/b/key" or (name == "scandir" and below == "a/b")
            if hidden and opened[-3:] != [".", "a", "a/b"]:
                raise FileNotFoundError(errno.ENOENT, "remembered", path)
            if name == "open" and arguments[0] & os.O_DIRECTORY:
                opened.append(below)
            return real(path, *arguments, **options)

        return call

    run(mailbox.put_if_absent("a/b/key", b"data"))
    for name in ("open", "scandir", "unlink"):
        monkeypatch.setattr(os, name, remembering(name))
    assert content(run(mailbox.get("a/b/key"))) == b"data"
    opened.clear()
    assert run(mailbox.list("a/b/")) == ["a/b/key"]
    opened.clear()
    run(mailbox.delete(["a/b/key"]))
    assert not (tmp_path / "a").exists()


def assert_unavailable(mailbox: FilesystemMailbox) -> None:
    operations: list[Callable[[], Coroutine[Any, Any, Any]]] = [
        lambda: mailbox.put_if_absent("new/key", b""),
        lambda: mailbox.get("a/key"),
        lambda: mailbox.list("a/"),
        lambda: mailbox.list(""),
        lambda: mailbox.delete(["a/key"]),
    ]
    for operation in operations:
        with pytest.raises(
            MailboxUnavailable, match="was deleted or is not mounted: bring it back"
        ):
            run(operation())


def test_lost_root_is_not_made_again(tmp_path: Path) -> None:
    root = tmp_path / "run"
    mailbox = FilesystemMailbox(root)
    run(mailbox.put_if_absent("a/key", b"data"))
    root.rename(tmp_path / "elsewhere")
    assert_unavailable(mailbox)
    assert not root.exists()
    root.mkdir()  # as an empty mount point is
    assert_unavailable(mailbox)
    assert os.listdir(root) == []
    root.rmdir()
    root.write_bytes(b"a file")
    assert_unavailable(mailbox)
    root.unlink()
    (tmp_path / "elsewhere").rename(root)
    assert content(run(mailbox.get("a/key"))) == b"data"
    assert run(mailbox.put_if_absent("new/key", b"")) is True


def test_lost_staging_folder_is_made_again(tmp_path: Path) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    run(mailbox.put_if_absent("a/key", b"data"))
    shutil.rmtree(tmp_path / ".tmp")
    assert run(mailbox.get("missing")) is None
    shutil.rmtree(tmp_path / ".tmp")
    assert run(mailbox.put_if_absent("b/key", b"data")) is True
    assert run(mailbox.list("")) == ["a/key", "b/key"]


def test_staging_file_removed_during_a_put_is_transient(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    real = os.link

    def link(source: str, target: str) -> None:
        os.unlink(source)
        real(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(placing.os, "link", link)
        with pytest.raises(MailboxUnavailable, match="removed while it was written"):
            run(mailbox.put_if_absent("key", b"data"))
    assert run(mailbox.put_if_absent("key", b"data")) is True


def test_read_only_folder_can_be_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "key").write_bytes(b"data")
    monkeypatch.setattr(os, "mkdir", refuse(errno.EROFS))
    mailbox = FilesystemMailbox(tmp_path)
    assert content(run(mailbox.get("key"))) == b"data"
    assert run(mailbox.get("missing")) is None
    assert run(mailbox.list("")) == ["key"]
    with pytest.raises(OSError, match=r"Read-only file system.*mount it for writing"):
        run(mailbox.put_if_absent("new", b"data"))


def test_what_dead_writers_left_is_removed(tmp_path: Path) -> None:
    FilesystemMailbox(tmp_path)
    folder = tmp_path / ".tmp"
    host = staging._host()
    old = time.time() - staging.OLD_SECONDS - 60
    dead = 2**22 + 1  # above the largest id that Linux gives
    a, b, c, d, e, f = (letter * 16 for letter in "abcdef")
    one, two, three = (f"turn-{digit * 64}" for digit in "123")
    kept = [f"{host}-{os.getpid()}-{a}", f"other-{dead}-{b}", f"{host}-x-{c}", "stray"]
    gone = [f"{host}-{dead}-{d}", f"other-{dead}-{e}.l", f"{host}-{os.getpid()}-{f}:?"]
    for name in kept + gone:
        (folder / name).write_bytes(b"half")
    for name in gone[1:]:
        os.utime(folder / name, (old, old))
    for name in (f"{one}/{gone[0]}", f"{two}/{kept[0]}", f"{gone[0]}.d/{gone[0]}"):
        (folder / name).parent.mkdir()
        (folder / name).write_bytes(b"half")
    (folder / f"{kept[0]}.d").mkdir()
    (folder / three).mkdir()
    FilesystemMailbox(tmp_path)
    assert sorted(os.listdir(folder)) == sorted([*kept, f"{kept[0]}.d", two])
    assert os.listdir(folder / two) == [kept[0]]


@pytest.mark.parametrize("is_link", [False, True])
def test_the_files_of_other_programs_in_tmp_stay(tmp_path: Path, is_link: bool) -> None:
    """A user may name a folder that has a ``.tmp`` of its own, such as the home folder."""
    folder = tmp_path / ("elsewhere" if is_link else ".tmp")
    names = ["draft.txt", "results/ckpt.pt", "turn-1/notes", f"run-1-{'a' * 16}.log"]
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    (folder / "empty").mkdir()
    before = set(folder.rglob("*"))
    for path in before:
        os.utime(path, (0, 0))
    if is_link:
        (tmp_path / ".tmp").symlink_to(folder)
    FilesystemMailbox(tmp_path)
    assert set(folder.rglob("*")) == before


def test_a_machine_of_the_same_name_keeps_its_unfinished_files(tmp_path, monkeypatch) -> None:
    """Machines from one image share their name and PID namespace, but not their processes."""
    boot, root = tmp_path / "boot_id", tmp_path / "run"
    monkeypatch.setattr(staging, "BOOT_ID", str(boot), raising=False)
    boot.write_text("11111111-e2b5-4c1f-9a55-0123456789ab\n")
    FilesystemMailbox(root)
    waiting = root / ".tmp" / f"turn-{'1' * 64}" / f"{staging._host()}-{2**22 + 1}-{'a' * 16}"
    waiting.parent.mkdir()
    waiting.write_bytes(b"whole")
    boot.write_text("22222222-e2b5-4c1f-9a55-0123456789ab\n")
    FilesystemMailbox(root)
    assert waiting.exists()


def test_folders_that_every_round_uses_outlast_their_last_object(tmp_path) -> None:
    mailbox, keys = FilesystemMailbox(tmp_path), ["snapshots/1/a", "blobs/snapshots/1/a/b", "x/y"]
    for key in keys:
        run(mailbox.put_if_absent(key, b""))
    run(mailbox.delete(keys))
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")}
    assert left == {".tmp", "snapshots", "blobs", "blobs/snapshots"}


@pytest.mark.parametrize(("free", "said"), [(3, "file system is full"), (10**6, "Input/output")])
def test_a_full_disk_behind_sshfs_is_named(tmp_path, monkeypatch, free, said) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    monkeypatch.setattr(os, "write", refuse(errno.EIO))
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=10**9, free=free))
    with pytest.raises((OSError, MailboxUnavailable), match=said):
        run(mailbox.put_if_absent("key", b"data"))


def test_a_writer_without_hard_links_is_safe_against_one_that_has_them(tmp_path, monkeypatch):
    monkeypatch.setattr(placing, "TURN_POLLS", 2)
    linking, real, won = FilesystemMailbox(tmp_path), os.rename, []
    with monkeypatch.context() as patch:
        patch.setattr(os, "link", refuse(errno.ENOTSUP))
        renaming = FilesystemMailbox(tmp_path)
    os.utime(tmp_path / ".tmp" / next(iter(os.listdir(tmp_path / ".tmp")), ""), (0, 0))
    FilesystemMailbox(tmp_path)  # removes what is old

    def rename(source, target):
        if target.endswith("/key") and not won:  # after the check that there is no such object
            won.append(None)
            won[0] = run(linking.put_if_absent("key", b"linked"))
        real(source, target)

    monkeypatch.setattr(os, "rename", rename)
    assert [run(renaming.put_if_absent("key", b"renamed")), *won] == [True, False]
    assert content(run(linking.get("key"))) == b"renamed"


@pytest.mark.parametrize("code", [errno.EPERM, errno.EXDEV], ids=["sshfs", "mergerfs"])
def test_a_mount_may_report_a_taken_turn_with_another_error(tmp_path, monkeypatch, code):
    monkeypatch.setattr(os, "link", refuse(errno.ENOSYS))
    mailbox, real = FilesystemMailbox(tmp_path), os.rename
    turn = Path(mailbox._staging.turn_path("key"))
    turn.mkdir()
    (turn / "other").write_bytes(b"theirs")

    def rename(source, target):
        if target == str(turn) and turn.exists():
            raise OSError(code, os.strerror(code))
        real(source, target)

    monkeypatch.setattr(os, "rename", rename)
    assert run(mailbox.put_if_absent("key", b"mine")) is False
    assert content(run(mailbox.get("key"))) == b"theirs"


def test_a_full_disk_behind_sshfs_is_named_at_opening(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(os, "mkdir", refuse(errno.EEXIST))
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=10**9, free=0))
    for folder in (tmp_path, tmp_path / "new"):
        with pytest.raises(OSError, match="file system is full"):
            FilesystemMailbox(folder)


@pytest.mark.parametrize("is_turn_taken", [False, True])
def test_a_writer_with_links_takes_turns_safely_under_a_cached_absence(
    tmp_path, monkeypatch, is_turn_taken
) -> None:
    mailbox, lexists = FilesystemMailbox(tmp_path), os.path.lexists
    (tmp_path / ".tmp/no-links").mkdir()
    (tmp_path / "key").write_bytes(b"first")
    if is_turn_taken:
        turn = Path(mailbox._staging.turn_path("key"))
        turn.mkdir()
        (turn / "loser").write_bytes(b"second")
    monkeypatch.setattr(placing, "TURN_POLLS", 2)
    monkeypatch.setattr(mailbox, "_exists", lambda _: False)
    monkeypatch.setattr(
        os.path, "lexists", lambda path: not path.endswith("/key") and lexists(path)
    )
    assert run(mailbox.put_if_absent("key", b"third")) is False
    assert (tmp_path / "key").read_bytes() == b"first"


def test_a_turn_is_as_open_as_the_root(tmp_path, monkeypatch) -> None:
    tmp_path.chmod(0o777)
    monkeypatch.setattr(os, "link", refuse(errno.ENOSYS))
    mailbox, real, modes = FilesystemMailbox(tmp_path), os.rename, []

    def rename(source, target):
        if target.endswith("/key"):
            modes.append(Path(source).parent.stat().st_mode & 0o777)
        real(source, target)

    monkeypatch.setattr(os, "rename", rename)
    assert run(mailbox.put_if_absent("key", b""))
    assert modes == [0o777]


@pytest.mark.parametrize("links", [False, True])
def test_a_companion_file_of_macos_in_a_turn_is_not_published(tmp_path, monkeypatch, links):
    monkeypatch.setattr(placing, "TURN_POLLS", 2)
    mailbox = FilesystemMailbox(tmp_path)
    mailbox._links, turn = links, Path(mailbox._staging.turn_path("key"))
    for folder in (turn, tmp_path / ".tmp/no-links"):
        folder.mkdir()
    (turn / "._mac-1-0").write_bytes(b"Mac OS X")
    assert run(mailbox.put_if_absent("key", b"mine")) is True
    assert (tmp_path / "key").read_bytes() == b"mine"


def test_a_writer_with_links_does_not_trust_a_cached_presence(tmp_path, monkeypatch) -> None:
    mailbox, lexists = FilesystemMailbox(tmp_path), os.path.lexists
    (tmp_path / ".tmp/no-links").mkdir()
    monkeypatch.setattr(os.path, "lexists", lambda path: path.endswith("/key") or lexists(path))
    assert run(mailbox.put_if_absent("key", b"new")) is True


@pytest.mark.parametrize("links", [False, True])
def test_a_mount_that_drops_during_a_turn_is_an_outage_and_no_win(tmp_path, monkeypatch, links):
    root, real = tmp_path / "run", os.rename
    mailbox = FilesystemMailbox(root)
    mailbox._links = links
    (root / ".tmp/no-links").mkdir()

    def rename(source, target):
        real(source, target)
        if "/turn-" in target:
            real(root, tmp_path / "away")
            root.mkdir()  # the bare mount point, on a full disk

    monkeypatch.setattr(os, "rename", rename)
    monkeypatch.setattr(os, "statvfs", lambda path: os.stat(path) and FULL)  # noqa: PTH116
    with pytest.raises(MailboxUnavailable, match="not mounted"):
        run(mailbox.put_if_absent("key", b"data"))


FULL = SimpleNamespace(f_blocks=100, f_frsize=4096, f_bfree=0, f_bavail=0)


def test_the_wait_for_a_dead_writers_turn_is_bounded_in_seconds(tmp_path, monkeypatch) -> None:
    mailbox, sleeps = FilesystemMailbox(tmp_path), []
    turn = Path(mailbox._staging.turn_path("key"))
    for folder in (turn, tmp_path / ".tmp/no-links"):
        folder.mkdir()
    (turn / "dead").write_bytes(b"theirs")
    slow = SimpleNamespace(sleep=sleeps.append, monotonic=lambda: len(sleeps))
    monkeypatch.setattr(placing, "time", slow)
    assert run(mailbox.put_if_absent("key", b"mine")) is False
    assert (len(sleeps), (tmp_path / "key").read_bytes()) == (2, b"theirs")


def test_a_file_that_is_cleaned_out_of_its_turn_is_no_win(tmp_path, monkeypatch) -> None:
    mailbox, real = FilesystemMailbox(tmp_path), os.rename
    (tmp_path / ".tmp/no-links").mkdir()

    def rename(source, target):
        real(source, target)
        if "/turn-" in target:
            next(Path(target).iterdir()).unlink()

    monkeypatch.setattr(os, "rename", rename)
    with pytest.raises(MailboxUnavailable, match="was removed before it got its name"):
        run(mailbox.put_if_absent("key", b"data"))


@pytest.mark.parametrize("knows_by", ["put", "get"])
def test_a_bare_mount_point_with_other_entries_is_not_the_mailbox(tmp_path, knows_by) -> None:
    root, away = tmp_path / "run", tmp_path / "away"
    mailbox = FilesystemMailbox(root)
    run((mailbox if knows_by == "put" else FilesystemMailbox(root)).put_if_absent("a/b", b""))
    run(mailbox.get("a/b" if knows_by == "get" else "none"))
    root.rename(away)
    (root / "logs").mkdir(parents=True)
    for call in (mailbox.put_if_absent("a/c", b""), mailbox.get("a/b"), mailbox.list("a/")):
        with pytest.raises(MailboxUnavailable, match="not mounted"):
            run(call)
    assert os.listdir(root) == ["logs"]
    (away / "a").rename(root / "a")  # it is back, though without .tmp
    assert run(mailbox.put_if_absent("a/c", b""))


def test_a_barrier_or_a_queue_makes_no_second_mailbox_while_the_share_is_away(tmp_path) -> None:
    root, away = tmp_path / "run", tmp_path / "away"
    with Session({"w": np.zeros(2, np.float32)}, root):
        root.rename(away)
        Barrier(mailbox=str(root), learner_id="a")
        shared_queue({"unit": 1}, mailbox=root, learner_id="a", load=str)
        is_made = root.exists()
        away.replace(root if not is_made else tmp_path / "other")
    assert not is_made


def test_two_dots_after_a_link_lead_where_they_do_for_other_programs(tmp_path) -> None:
    (tmp_path / "cluster/me").mkdir(parents=True)
    (tmp_path / "scratch").symlink_to(tmp_path / "cluster/me")
    assert FilesystemMailbox(f"{tmp_path}/scratch/../run").path == f"{tmp_path}/cluster/run"
    (tmp_path / "old/blobs").mkdir(parents=True)  # where 0.1.0 has put a run
    assert FilesystemMailbox(f"{tmp_path}/scratch/../old").path == f"{tmp_path}/old"


def test_a_disk_without_free_inodes_behind_sshfs_is_named(tmp_path, monkeypatch) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    monkeypatch.setattr(os, "write", refuse(errno.EPERM))
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=10**9, free=10**9))
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_files=200, f_ffree=0))
    with pytest.raises(OSError, match="file system is full"):
        run(mailbox.put_if_absent("key", b"data"))


def test_nodes_need_not_write_where_another_user_has_asked_them_to_stop(tmp_path, monkeypatch):
    (tmp_path / "leases/_stop").mkdir(parents=True)
    monkeypatch.setattr(os, "access", lambda at, mode, **_: "_stop" not in at or mode == os.R_OK)
    assert not run(FilesystemMailbox(tmp_path).cautions())


def test_a_mailbox_that_another_process_made_below_the_mount_point_is_not_used(
    tmp_path, monkeypatch
):
    def on_share(real):
        def status(path, **options):
            found = list(real(path, **options))
            found[2] += shift + (is_mounted and str(path).startswith(str(root)))  # st_dev
            return os.stat_result(found)

        return status

    root, is_mounted, shift = tmp_path / "run", True, 1
    monkeypatch.setattr(os, "stat", on_share(os.stat))
    monkeypatch.setattr(os, "lstat", on_share(os.lstat))
    mailbox = FilesystemMailbox(root)
    run(mailbox.put_if_absent("a/key", b"shared"))
    root.rename(tmp_path / "away")
    is_mounted = False
    run(FilesystemMailbox(root).put_if_absent("a/key", b"local"))
    assert_unavailable(mailbox)
    with pytest.raises(MailboxUnavailable, match="moved it to another disk"):
        run(mailbox.get("a/key"))
    is_mounted, shift = True, 0  # the share now has the number that the disk had
    assert run(mailbox.put_if_absent("new/key", b""))
    is_mounted = False  # the user moves the run to this disk, and leaves a link
    root.symlink_to(root.rename(tmp_path / "moved"))
    assert run(mailbox.put_if_absent("newer/key", b""))


def test_an_io_error_on_rclone_is_not_taken_for_a_full_disk(tmp_path, monkeypatch) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    monkeypatch.setattr(os, "write", refuse(errno.EIO))
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=10**9, free=10**9))
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_files=10**9, f_ffree=0))
    with pytest.raises(MailboxUnavailable, match="Input/output error"):
        run(mailbox.put_if_absent("key", b"data"))


@pytest.mark.parametrize("make", [Path.write_text, Path.symlink_to])
def test_a_file_in_the_place_of_tmp_is_named(tmp_path: Path, make) -> None:
    make(tmp_path / ".tmp", "nothing")
    with pytest.raises(ValueError, match=r"\.tmp is not a folder"):
        run(FilesystemMailbox(tmp_path).put_if_absent("key", b"1"))
