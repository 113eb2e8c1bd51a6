"""The store in a folder: the contract, and what is special about folders."""

# ruff: noqa: PTH115, PTH208 - system calls are what is tested.

import asyncio
import copy
import errno
import multiprocessing
import os
import pickle
import shutil
import struct
import subprocess
import sys
import threading
import unicodedata
from collections.abc import Buffer, Callable, Coroutine, Generator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox import FilesystemMailbox
from gradientmail.mailbox.filesystem import listing, placing, staging, store
from gradientmail.mailbox.filesystem.os_errors import translate
from gradientmail.mailbox.filesystem.synchronized import synchronized_by
from gradientmail.runtime.buffers import BufferPool
from gradientmail.testing.mailbox_contract import MailboxContract
from gradientmail.testing.mailbox_races import OpenMailbox, content, fill


def run[T](main: Coroutine[Any, Any, T]) -> T:
    return asyncio.run(main)


def refuse(code: int) -> Callable[..., Any]:
    """A system call that fails."""

    def call(*_arguments: Any, **_options: Any) -> Any:
        raise OSError(code, os.strerror(code))

    return call


class TestFilesystemMailbox(MailboxContract):
    @pytest.fixture
    def open_mailbox(self, tmp_path: Path) -> OpenMailbox:
        return lambda: FilesystemMailbox(tmp_path)


class TestBesideAWriterWithoutHardLinks(MailboxContract):
    @pytest.fixture
    def open_mailbox(self, tmp_path):
        (tmp_path / ".tmp/no-links").mkdir(parents=True)
        return lambda: FilesystemMailbox(tmp_path)


class TestWithoutHardLinks(MailboxContract):
    """As on FAT, where ``link`` is not permitted."""

    @pytest.fixture
    def open_mailbox(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> OpenMailbox:
        monkeypatch.setattr(placing.os, "link", refuse(errno.EPERM))
        return lambda: FilesystemMailbox(tmp_path)

    def test_no_folders_stay_behind(self, open_mailbox: OpenMailbox, tmp_path: Path) -> None:
        async def main() -> None:
            mailbox = open_mailbox()
            await fill(mailbox, ["a", "b/c"])
            assert await mailbox.put_if_absent("a", b"") is False

        run(main())
        assert os.listdir(tmp_path / ".tmp") == ["no-links"]


def test_key_is_the_path_and_deleting_leaves_no_folders(tmp_path: Path) -> None:
    async def main() -> None:
        mailbox = FilesystemMailbox(tmp_path)
        assert await mailbox.put_if_absent("a/b/c.json", b"data")
        assert (tmp_path / "a/b/c.json").read_bytes() == b"data"
        (tmp_path / "copied").mkdir()
        (tmp_path / "copied/in").write_bytes(b"from another store")
        assert content(await mailbox.get("copied/in")) == b"from another store"
        await mailbox.delete(["a/b/c.json"])

    run(main())
    assert sorted(os.listdir(tmp_path)) == [".tmp", "copied"]


def test_object_and_folder_of_one_name(tmp_path: Path) -> None:
    """A clear refusal; an empty folder left by somebody else is no hindrance."""

    async def main() -> None:
        mailbox = FilesystemMailbox(tmp_path)
        await fill(mailbox, ["object", "folder/object"])
        for key in ("object/below", "object/below/deep", "folder"):
            with pytest.raises(ValueError, match=r"cannot share its name with a folder"):
                await mailbox.put_if_absent(key, b"")
            assert await mailbox.get(key) is None
        await mailbox.delete(["folder", "object/below"])
        assert list(await mailbox.list("")) == ["folder/object", "object"]
        (tmp_path / "empty").mkdir()
        assert await mailbox.put_if_absent("empty", b"x")
        assert content(await mailbox.get("empty")) == b"x"

    run(main())
    assert os.listdir(tmp_path / ".tmp") == []


def test_names_that_the_file_system_does_not_allow(tmp_path: Path) -> None:
    async def main() -> None:
        mailbox = FilesystemMailbox(tmp_path)
        for key in ("k" * 256, "folder/" + "é" * 128, "k" * 256 + "/object"):
            with pytest.raises(ValueError, match="File name too long; use a shorter key"):
                await mailbox.put_if_absent(key, b"")
            with pytest.raises(ValueError, match="File name too long"):
                await mailbox.get(key)
        for key in (".tmp", ".tmp/file", ".TMP/file"):
            with pytest.raises(ValueError, match="the store reserves"):
                await mailbox.put_if_absent(key, b"")
        longest = "k" * 255 + "/" + "é" * 127
        assert await mailbox.put_if_absent(longest, b"x")
        assert list(await mailbox.list("k")) == [longest]
        assert list(await mailbox.list(".tmp/")) == list(await mailbox.list(".t")) == []

    run(main())


def test_what_does_not_belong_is_no_object(tmp_path: Path) -> None:
    """Links, pipes, empty folders and names in other encodings; other files are listed."""
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "secret").write_bytes(b"secret")
    root = tmp_path / "root"
    mailbox = FilesystemMailbox(root)
    (root / ".DS_Store").write_bytes(b"")
    (root / ".tmp/half-written").write_bytes(b"")
    (root / "link").symlink_to(outside / "secret")
    (root / "dangling").symlink_to("nowhere")
    (root / "folder").symlink_to(outside)
    (root / "empty/empty").mkdir(parents=True)
    os.mkfifo(root / "pipe")
    Path(os.fsdecode(os.fsencode(root) + b"/\xff\xfe")).write_bytes(b"")

    async def main() -> None:
        assert list(await mailbox.list("")) == [".DS_Store"]
        for key in ("link", "dangling", "pipe", "empty", "empty/empty"):
            assert await mailbox.get(key) is None, key
        refusal = pytest.raises(ValueError, match=r"symbolic link.*must not leave the root")
        with refusal:
            await mailbox.get("folder/secret")
        with refusal:
            await mailbox.put_if_absent("folder/new", b"")
        with refusal:
            await mailbox.delete(["folder/secret"])
        with refusal:
            await mailbox.list("folder/")
        for key in ("link", "dangling", "pipe"):
            with pytest.raises(ValueError, match="cannot share its name with a folder or a link"):
                await mailbox.put_if_absent(key, b"")

    run(main())
    assert [path.name for path in outside.iterdir()] == ["secret"]


def test_root_may_be_a_link_a_relative_path_or_new(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    monkeypatch.chdir(tmp_path)

    async def main() -> None:
        relative = FilesystemMailbox("link")
        monkeypatch.chdir("/")
        assert await relative.put_if_absent("key", b"x")
        assert content(await FilesystemMailbox(str(tmp_path / "real")).get("key")) == b"x"
        assert await FilesystemMailbox(tmp_path / "new/deep").put_if_absent("key", b"y")
        assert repr(relative) == f"FilesystemMailbox('{tmp_path}/link')"

    run(main())
    with pytest.raises(NotADirectoryError, match=r"needs a folder.*real/key"):
        FilesystemMailbox(tmp_path / "real/key")
    with pytest.raises(NotADirectoryError, match=r"needs a folder.*real/key'$"):
        FilesystemMailbox(tmp_path / "real/key/deeper/run")
    with pytest.raises(ValueError, match="empty"):
        FilesystemMailbox("")
    with pytest.raises(ValueError, match="not the URL"):
        FilesystemMailbox("s3://bucket/run")


def test_a_home_folder_is_not_expanded_and_no_folder_is_named_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for path in ("~/runs", Path("~/runs"), "~"):
        with pytest.raises(ValueError, match="expanded by a shell"):
            FilesystemMailbox(path)
    assert list(tmp_path.iterdir()) == []
    FilesystemMailbox("./~/runs")
    assert [path.name for path in tmp_path.iterdir()] == ["~"]


def test_large_objects_are_read_into_kept_memory(tmp_path: Path) -> None:
    allocated: list[int] = []

    def allocate(nbytes: int) -> memoryview:
        allocated.append(nbytes)
        return memoryview(bytearray(nbytes))

    async def main() -> None:
        mailbox = FilesystemMailbox(tmp_path)
        mailbox._pool = BufferPool(allocate=allocate)
        for number in range(4):
            await mailbox.put_if_absent(f"large/{number}", bytes([number]) * 2**20)
        for number in range(4):
            found = await mailbox.get(f"large/{number}")
            assert isinstance(found, memoryview)
            assert found.readonly
            assert found == bytes([number]) * 2**20
            del found
        held = [await mailbox.get(f"large/{number}") for number in range(2)]
        assert [content(data)[:1] for data in held] == [b"\0", b"\1"]
        await mailbox.put_if_absent("small", b"small")
        assert type(await mailbox.get("small")) is bytes

    run(main())
    assert allocated == [2**20, 2**20]


def test_no_object_is_copied_on_its_way_to_the_disk_and_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The system writes from the very memory that was given, and reads into what is returned.

    In parts that every system takes.
    """
    written, read = list[range](), list[range]()
    write, readv = os.write, os.readv

    def place(data: Buffer) -> range:
        found = np.frombuffer(data, np.uint8)
        return range(found.ctypes.data, found.ctypes.data + found.nbytes)

    def writes(descriptor: int, data: Buffer) -> int:
        written.append(place(data))
        return write(descriptor, data)

    def reads(descriptor: int, buffers: Sequence[Buffer]) -> int:
        read.extend(map(place, buffers))
        return readv(descriptor, buffers)

    async def main() -> None:
        mailbox = FilesystemMailbox(tmp_path)
        assert store.MAX_READ < 2**31  # what macOS refuses
        monkeypatch.setattr(staging, "CHUNK_BYTES", 2**20)
        monkeypatch.setattr(store, "MAX_READ", 2**20)
        monkeypatch.setattr(os, "write", writes)
        monkeypatch.setattr(os, "readv", reads)
        data = memoryview(bytearray(range(256)) * 10_000)[8:]
        assert await mailbox.put_if_absent("key", data)
        found = await mailbox.get("key")
        assert found is not None
        monkeypatch.undo()
        assert found == data
        for whole, parts in ((place(data), written), (place(found), read)):
            assert parts == [whole[: 2**20], whole[2**20 : 2**21], whole[2**21 :]]

    run(main())


def test_nothing_blocks_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    threads: set[int] = set()
    called: set[str] = set()

    class Watched:
        def __getattr__(self, name: str) -> Any:
            threads.add(threading.get_ident())
            called.add(name)
            return getattr(os, name)

    for module in (store, listing):
        monkeypatch.setattr(module, "os", Watched())

    async def main() -> None:
        await mailbox.put_if_absent("a/b", b"x")
        await mailbox.get("a/b")
        await mailbox.list("a/")
        await mailbox.delete(["a/b"])

    run(main())
    assert {"lstat", "readv", "scandir", "unlink", "rmdir"} <= called
    assert threading.get_ident() not in threads


def test_listing_reads_only_folders_that_matter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    run(fill(mailbox, [f"snapshots/{r:03d}/a.json" for r in range(20)] + ["rounds/1.json"]))
    scanned: list[str] = []
    real = os.scandir

    def scandir(path: str) -> Any:
        scanned.append(os.path.relpath(path, tmp_path))
        return real(path)

    monkeypatch.setattr(os, "scandir", scandir)
    assert list(run(mailbox.list("rounds/"))) == ["rounds/1.json"]
    assert scanned == ["rounds"]
    scanned.clear()
    assert len(run(mailbox.list("snapshots/00", after="snapshots/007/a.json"))) == 2
    assert scanned == ["snapshots", "snapshots/007", "snapshots/008", "snapshots/009"]


def test_putting_what_exists_does_not_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailbox = FilesystemMailbox(tmp_path)
    run(fill(mailbox, ["key"]))
    monkeypatch.setattr(os, "write", refuse(errno.ENOSPC))
    assert run(mailbox.put_if_absent("key", bytes(2**20))) is False


def test_the_callers_buffer_is_let_go(tmp_path: Path) -> None:
    async def main() -> None:
        mailbox, data = FilesystemMailbox(tmp_path), bytearray(b"data")
        for created in (True, False):
            assert await mailbox.put_if_absent("key", data) is created
            data.extend(b"more")
        assert content(await mailbox.get("key")) == b"data"
        with pytest.raises(ValueError, match="contiguous"):
            await mailbox.put_if_absent("other", memoryview(b"abcdef")[::2])

    run(main())


def test_every_name_is_flushed_before_the_put_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file before it can be seen; then its folder, and each new folder in the one above."""
    log: list[str] = []
    mailbox = FilesystemMailbox(tmp_path)

    def record(name: str, real: Callable[..., Any]) -> None:
        def call(*arguments: Any) -> Any:
            what = arguments[-1] if name == "link" else os.readlink(f"/proc/self/fd/{arguments[0]}")
            log.append(f"{name} {os.path.relpath(what, tmp_path)}".partition(".tmp/")[0])
            return real(*arguments)

        monkeypatch.setattr(os, name, call)

    for name in ("fdatasync", "fsync", "link"):
        record(name, getattr(os, name))
    run(fill(mailbox, ["a/b/one"]))
    assert log == ["fdatasync ", "link a/b/one", "link a/b/one", "fsync a/b", "fsync .", "fsync a"]
    log.clear()
    run(fill(mailbox, ["a/b/two"]))
    assert log == ["fdatasync ", "link a/b/two", "fsync a/b"]
    run(mailbox.delete(["a/b/one", "a/b/two"]))
    log.clear()
    run(fill(mailbox, ["a/b/one"]))
    assert log[-3:] == ["fsync a/b", "fsync .", "fsync a"]


def test_the_name_of_a_folder_that_another_process_removed_is_flushed_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sweep of a closer removes it when it is empty."""
    flushed: list[str] = []
    real = store.flush_folder

    def record(folder: str) -> None:
        flushed.append(os.path.relpath(folder, tmp_path))
        real(folder)

    monkeypatch.setattr(store, "flush_folder", record)
    learner, closer = FilesystemMailbox(tmp_path), FilesystemMailbox(tmp_path)
    for number in range(3):
        flushed.clear()
        run(fill(learner, [f"some/{number}/a"]))
        assert sorted(flushed) == [".", "some", f"some/{number}"]
        run(closer.delete([f"some/{number}/a"]))
        assert not (tmp_path / "some").exists()


@pytest.fixture
def usual_umask() -> Generator[None]:
    before = os.umask(0o077)
    yield
    os.umask(before)


@pytest.mark.usefixtures("usual_umask")
@pytest.mark.parametrize(
    ("mode", "folders", "files"), [(0o770, 0o770, 0o660), (0o700, 0o700, 0o600)]
)
def test_what_it_makes_is_as_open_as_its_root(
    mode: int, folders: int, files: int, tmp_path: Path
) -> None:
    root = tmp_path / "shared"
    root.mkdir()
    root.chmod(mode)
    box = FilesystemMailbox(root)
    for key in ("a/b/c", "a/b/d", "e"):
        assert run(box.put_if_absent(key, b"x"))
    found = {path.relative_to(root).as_posix(): path for path in root.rglob("*")}
    assert sorted(found) == [".tmp", "a", "a/b", "a/b/c", "a/b/d", "e"]
    for path in found.values():
        assert path.stat().st_mode & 0o777 == (folders if path.is_dir() else files)


def test_folders_of_the_system_are_passed_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The root of a disk has some that nobody may read; another such folder is an error."""
    box = FilesystemMailbox(tmp_path)
    run(box.put_if_absent("a/b", b"x"))
    scandir = os.scandir

    def refuse(path: str) -> Any:
        if path.endswith(("lost+found/", "secret/")):
            raise PermissionError(errno.EACCES, "denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", refuse)
    (tmp_path / "lost+found").mkdir()
    assert run(box.list("")) == ["a/b"]
    (tmp_path / "secret").mkdir()
    assert run(box.list("a")) == ["a/b"]
    with pytest.raises(PermissionError, match="check the folder's owner"):
        run(box.list(""))


def test_a_mount_whose_renames_displace_a_full_folder_is_refused(tmp_path, monkeypatch) -> None:
    """As sshfs with ``-o workaround=rename``, on a server without OpenSSH's extensions."""
    rename = os.rename

    def displacing(source, target):
        if Path(target).exists():
            rename(target, f"{target}12345678")
            rename(source, target)
            raise PermissionError(errno.EPERM, "it cannot remove the displaced folder")
        rename(source, target)

    monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.ENOSYS, "not implemented")))
    monkeypatch.setattr(os, "rename", displacing)
    with pytest.raises(gm.MailboxRefused, match="workaround=rename"):
        FilesystemMailbox(tmp_path)


def test_no_shared_folder_is_replaced(tmp_path) -> None:
    """An opener such as root would take the folders away from their owner."""
    tmp_path.chmod(0o777)
    folders = [tmp_path / ".tmp", tmp_path / "leases"]
    for folder in folders:
        folder.mkdir(mode=0o751)
    assert run(FilesystemMailbox(tmp_path).put_if_absent("leases/a/1", b""))
    assert [folder.stat().st_mode & 0o777 for folder in folders] == [0o751] * 2


def test_an_opener_retries_if_another_has_just_replaced_the_new_staging_folder(
    tmp_path, monkeypatch
):
    lost = Mock(side_effect=[FileNotFoundError(errno.ENOENT, "it was replaced"), True])
    monkeypatch.setattr(store, "can_link", lost)
    assert run(FilesystemMailbox(tmp_path).put_if_absent("key", b""))


def test_a_mount_that_can_neither_link_nor_rename_is_told_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As buckets that are mounted as folders."""

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSYS, "not implemented")

    monkeypatch.setattr(os, "link", refuse)
    assert run(FilesystemMailbox(tmp_path / "renames").put_if_absent("a", b"x"))
    monkeypatch.setattr(os, "rename", refuse)
    with pytest.raises(OSError, match="open the bucket itself: s3://"):
        FilesystemMailbox(tmp_path / "mounted")

    def forbid(*_: object) -> None:
        raise PermissionError(errno.EPERM, "not permitted")

    monkeypatch.setattr(os, "rmdir", forbid)
    monkeypatch.setattr(os, "unlink", forbid)
    with pytest.raises(OSError, match="open the bucket itself: s3://"):
        FilesystemMailbox(tmp_path / "mounted without deletion")


def test_a_folder_is_found_in_whatever_unicode_form_it_is_spelled(tmp_path: Path) -> None:
    one, two = (unicodedata.normalize(form, "läufe/größe") for form in ("NFC", "NFD"))
    run(FilesystemMailbox(tmp_path / one).put_if_absent("a", b"x"))
    other = FilesystemMailbox(tmp_path / two)
    assert run(other.list("")) == ["a"]
    assert other.path == str(tmp_path / one)
    assert len(list(tmp_path.iterdir())) == 1


@pytest.mark.parametrize("forms", [("NFD", "NFC"), ("NFC", "NFD")])
def test_it_is_found_in_an_ascii_locale_too(forms: tuple[str, str], tmp_path: Path) -> None:
    stored, typed = (tmp_path / unicodedata.normalize(form, "läufe/größe") for form in forms)
    run(FilesystemMailbox(stored).put_if_absent("a", b"x"))
    program = f"""
import asyncio, sys, gradientmail as gm
for address in sys.argv[1], {str(typed)!a}, {typed.as_uri()!a}:
    print(*asyncio.run(gm.open_mailbox(address, create=False).list("")))
"""
    env = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    done = subprocess.run(
        [sys.executable, "-c", program, typed], env=env, capture_output=True, text=True, check=False
    )
    assert done.stdout == "a\n" * 3, done.stderr


@pytest.mark.parametrize(
    ("folder", "mark", "program"),
    [
        ("sync/runs/one", "sync/.stfolder", "Syncthing"),
        ("Dropbox/runs", None, "Dropbox"),
        ("OneDrive - Company/runs", None, "OneDrive"),
        ("Library/Mobile Documents/com~apple~CloudDocs/runs", None, "iCloud"),
        ("Library/CloudStorage/GoogleDrive-me/runs", None, "GoogleDrive"),
        ("Nextcloud/runs", None, "Nextcloud"),
        ("Seafile/library/runs", None, "Seafile"),
        ("share/runs", "share/.sync/ID", "Resilio"),
        ("share/runs", "share/.SynologyWorkingDirectory", "Synology Drive"),
        ("plain/runs", None, None),
    ],
)
def test_a_folder_that_a_program_synchronizes_is_known(
    folder: str, mark: str | None, program: str | None, tmp_path: Path
) -> None:
    box = FilesystemMailbox(tmp_path / folder)
    if mark is not None:
        (tmp_path / mark).mkdir(parents=True)
    cautions = run(box.cautions())
    assert [one.subject for one in cautions] == ["synchronized"] * (program is not None)
    assert all(one.detail.startswith(f"{program} copies this folder") for one in cautions)
    heard: list[gm.events.Event] = []
    gm.Session(
        {"w": np.zeros(2, np.float32)},
        algorithm=gm.DiLoCo(sync_every=1, fragments=1),
        mailbox=box,
        callbacks=[heard.append],
    ).close()
    told = [event for event in heard if isinstance(event, gm.events.MailboxCaution)]
    assert len(told) == len(cautions)


def test_the_root_itself_need_not_be_writable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is another user's, who has made the folders below it open to all."""
    run(FilesystemMailbox(tmp_path).put_if_absent("a/b", b"x"))
    mkdir = os.mkdir

    def refuse_in_root(path: str, *mode: int) -> None:
        if Path(path).parent == tmp_path and not Path(path).exists():
            raise PermissionError(errno.EACCES, "denied", path)
        mkdir(path, *mode)

    monkeypatch.setattr(os, "mkdir", refuse_in_root)
    assert run(FilesystemMailbox(tmp_path).put_if_absent("a/c", b"x"))


@pytest.mark.parametrize(("parent", "made"), [(0o2770, 0o775), (0o1777, 0o755), (0o2755, 0o755)])
def test_a_new_root_is_shared_only_in_a_groups_folder(parent, made, tmp_path):
    tmp_path.chmod(parent)
    umask = os.umask(0o022)
    try:
        run(FilesystemMailbox(tmp_path / "runs/one").put_if_absent("a/b", b"x"))
    finally:
        os.umask(umask)
    for folder in ("runs", "runs/one", "runs/one/a"):
        assert (tmp_path / folder).stat().st_mode & 0o777 == made


def test_a_link_into_a_synchronized_folder_is_known(tmp_path):
    (tmp_path / "sync/.stfolder").mkdir(parents=True)
    (tmp_path / "sync/runs").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "sync/runs")
    assert run(FilesystemMailbox(tmp_path / "link/one").cautions())


def test_dropboxs_settings_mark_no_synchronized_folder(tmp_path):
    (tmp_path / ".dropbox").mkdir()
    box = FilesystemMailbox(tmp_path / "runs/one")
    assert not run(box.cautions())
    (tmp_path / "runs/.dropbox").touch()
    assert run(box.cautions())


@pytest.mark.skipif(not shutil.which("localedef"), reason="needs glibc's localedef")
def test_keys_are_utf8_in_a_latin1_locale_and_its_own_names_are_still_found(tmp_path: Path) -> None:
    (tmp_path / "map").write_text(
        "<code_set_name> ISO-8859-1\nCHARMAP\n"
        + "".join(f"<U{code:04X}> \\x{code:02x}\n" for code in range(256))
        + "END CHARMAP\n"
    )
    (tmp_path / "source").write_text("LC_CTYPE\nEND LC_CTYPE\n")
    make = ["localedef", "-c", "-f", "./map", "-i", "./source", "./latin1"]
    subprocess.run(make, cwd=tmp_path, capture_output=True, check=False)  # it warns of omissions
    box = FilesystemMailbox(tmp_path / "run")
    run(box.put_if_absent("prüfung/köln", b"first"))
    earlier = tmp_path / "run" / os.fsdecode("größe".encode("latin-1"))  # as 0.1.0 wrote it there
    earlier.mkdir()
    (earlier / "a").write_bytes(b"old")
    program = f"""
import asyncio, sys, gradientmail as gm
assert sys.getfilesystemencoding() == "iso8859-1"
box = gm.FilesystemMailbox(sys.argv[1])
keys = {["prüfung/köln", "größe/a", "prüfung/東京", "größe/b"]!a}
print([asyncio.run(box.put_if_absent(key, b"")) for key in keys])
assert asyncio.run(box.list("")) == sorted(keys)
assert asyncio.run(box.list(keys[0][:-2])) == keys[:1]
print(*(asyncio.run(box.get(key)) for key in keys[:2]))
"""
    env = os.environ | {"LOCPATH": str(tmp_path), "LC_ALL": "latin1", "PYTHONUTF8": "0"}
    line = [sys.executable, "-c", program, box.path]
    done = subprocess.run(line, env=env, capture_output=True, text=True, check=False)
    assert done.stdout == "[False, False, True, True]\nb'first' b'old'\n", done.stderr
    assert run(box.list("prüfung/")) == ["prüfung/köln", "prüfung/東京"]


def test_a_groups_folder_may_be_made_and_pruned_by_others_during_a_put(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tmp_path.chmod(0o2777)
    box, rename = FilesystemMailbox(tmp_path), os.rename

    def lose_once(*_: str) -> None:
        monkeypatch.setattr(os, "rename", rename)
        raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY))

    monkeypatch.setattr(os, "rename", lose_once)
    assert run(box.put_if_absent("a/b", b"x"))


@pytest.mark.skipif(sys.platform != "linux", reason="other systems refuse names that are not UTF-8")
def test_a_root_that_a_latin1_node_has_made_is_found(tmp_path: Path) -> None:
    run(FilesystemMailbox(tmp_path / os.fsdecode(b"gr\xf6sse")).put_if_absent("a", b""))
    assert run(FilesystemMailbox(tmp_path / "grösse").list("")) == ["a"]


@pytest.mark.parametrize("group", [0o5, 0o7])
def test_the_mask_of_an_acl_is_not_taken_for_the_groups_permissions(tmp_path, group) -> None:
    """As after ``setfacl -m u:7002:rwx``: the mode shows the mask rwx in the group's place."""
    entries = [(1, 7, -1), (2, 7, 7002), (4, group, -1), (16, 7, -1), (32, 5, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *one) for one in entries)
    try:
        os.setxattr(tmp_path, "system.posix_acl_access", acl)
    except (AttributeError, OSError):
        pytest.skip("this file system has no POSIX ACLs")
    before = os.umask(0o022)
    try:
        asyncio.run(FilesystemMailbox(tmp_path).put_if_absent("a/b", b""))
    finally:
        os.umask(before)
    assert (tmp_path / "a").stat().st_mode >> 3 & 7 == group


def test_a_mailbox_is_pickled_for_a_child_process_but_not_for_a_checkpoint(tmp_path):
    box = FilesystemMailbox(tmp_path / "run")
    with pytest.raises(TypeError, match="pass its path"):
        pickle.dumps(box)
    assert copy.copy(box).path == copy.deepcopy(box).path == box.path
    child = multiprocessing.get_context("spawn").Process(target=put_one, args=(box,))
    child.start()
    child.join()
    assert bytes(asyncio.run(box.get("a"))) == b"1"


def put_one(box):
    asyncio.run(box.put_if_absent("a", b"1"))


def test_a_twin_of_its_parent_does_not_hide_a_folder(tmp_path: Path) -> None:
    typed, stored = (tmp_path / unicodedata.normalize(form, "läufe") for form in ("NFC", "NFD"))
    run(FilesystemMailbox(stored / "run").put_if_absent("a", b"x"))
    (typed / "logs").mkdir(parents=True, exist_ok=True)
    assert run(FilesystemMailbox(typed / "run").list("")) == ["a"]
    assert FilesystemMailbox(typed / "new").path == str(typed / "new")


def test_a_twin_with_other_files_does_not_hide_a_run(tmp_path: Path) -> None:
    """A script makes such a twin when it creates the run's folder for its logs."""
    typed, stored = (tmp_path / unicodedata.normalize(form, "läufe/a") for form in ("NFC", "NFD"))
    run(FilesystemMailbox(stored).put_if_absent("blobs/a", b"x"))
    (typed / "logs").mkdir(parents=True, exist_ok=True)
    assert run(FilesystemMailbox(typed).list("")) == ["blobs/a"]
    run(FilesystemMailbox(typed / "logs").put_if_absent("b", b"x"))
    (typed / "blobs").mkdir(exist_ok=True)
    assert FilesystemMailbox(typed).path == str(typed)


@pytest.mark.parametrize("home", [".", "another disk"])
def test_the_journal_of_nextcloud_marks_a_folder(tmp_path: Path, monkeypatch, home) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / home))
    box = FilesystemMailbox(tmp_path / "sciebo/runs/a")
    assert synchronized_by(box.path) is None
    (tmp_path / "sciebo/.sync_1a2b3c4d5e6f.db").touch()
    assert synchronized_by(box.path) == "Nextcloud or ownCloud"


def test_the_journal_of_owncloud_marks_a_folder(tmp_path: Path) -> None:
    (tmp_path / ".sync_journal.db").touch()
    assert synchronized_by(str(tmp_path / "run")) == "ownCloud or OpenCloud"


@pytest.mark.parametrize(("is_member_there", "mode"), [(True, 0o2775), (False, 0o2755)])
def test_the_server_decides_who_is_in_a_group(is_member_there, mode, tmp_path, monkeypatch, caplog):
    tmp_path.chmod(0o2770)
    (tmp_path / "trial").mkdir()
    if not (tmp_path / "trial").stat().st_mode & 0o2000:
        pytest.skip("new folders do not inherit setgid here")
    chmod, kept = os.chmod, 0o7777 if is_member_there else 0o777
    monkeypatch.setattr(os, "chmod", lambda path, bits: chmod(path, bits & kept))
    monkeypatch.setattr("gradientmail.mailbox.filesystem.permissions._is_member", lambda _: False)
    umask = os.umask(0o022)
    try:
        FilesystemMailbox(tmp_path / "runs/one")
    finally:
        os.umask(umask)
    assert (tmp_path / "runs/one").stat().st_mode & 0o7777 == mode
    assert [one.name for one in (tmp_path / "runs").iterdir()] == ["one"]
    assert caplog.text.count("is not in group") == (not is_member_there)


@pytest.mark.parametrize(("code", "hints"), [(errno.EIO, True), (errno.ENOTCONN, False)])
def test_a_bad_sector_points_to_damage(code, hints, tmp_path, monkeypatch):
    def failing(*_):
        raise OSError(code, "failed")

    (tmp_path / "a").write_bytes(b"x")
    monkeypatch.setattr(os, "readv", failing)
    with pytest.raises(MailboxUnavailable) as caught:
        run(FilesystemMailbox(tmp_path).get("a"))
    assert ("docs/damaged-mailbox.md" in str(caught.value)) == hints


def test_the_advice_on_permissions_covers_an_acl():
    error = translate(PermissionError(errno.EACCES, "denied"), "putting", "run/a")
    assert "setfacl -R -m g::rwX,d:g::rwx RUN/" in str(error)


def test_a_size_that_the_mount_corrects_during_the_read(tmp_path, monkeypatch):
    """Just after a link, gocryptfs gives the encrypted size, and the kernel pads with zeros."""

    def read(descriptor, buffers):
        count = real(descriptor, buffers)
        os.truncate(tmp_path / "a", 2)
        return count

    box, real = FilesystemMailbox(tmp_path), os.readv
    run(box.put_if_absent("a", b"{}" + bytes(50)))
    monkeypatch.setattr(os, "readv", read)
    assert run(box.get("a")) == b"{}"
