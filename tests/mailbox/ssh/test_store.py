"""What a folder over ssh does beyond the contract."""

import asyncio
import copy
import os
import pickle
import re
import shutil
import signal
import stat
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.mailbox.s3.boxes import delete, get, keys, payload, put

import gradientmail as gm
from gradientmail.mailbox.base import get_at_most
from gradientmail.mailbox.filesystem import staging
from gradientmail.mailbox.ssh import sftp

HOME_RUN = "ssh://host/~/run"


@pytest.fixture
def sftp_server():
    programs = (Path("/usr/lib/openssh/sftp-server"), Path("/usr/libexec/sftp-server"))
    return next(filter(Path.exists, programs), None) or pytest.skip("needs sftp-server")


def until(reached):
    while not reached():
        time.sleep(0.005)


def answered(call, *arguments):
    """Retry, since a mailbox may not have noticed yet that its connection has ended."""
    for _ in range(3):
        try:
            return call(*arguments)
        except gm.MailboxUnavailable as error:
            print(error)
    raise AssertionError("no answer")


# The folder


def test_a_port_and_a_path_from_the_home_folder_are_followed(start_sshd):
    server = start_sshd()
    server.config.write_text(server.config.read_text().replace(f"Port {server.port}", ""))
    assert put(gm.open_mailbox(f"ssh://host:{server.port}/~/my%20runs/é"), "a/b", b"1")
    assert (server.home / "my runs/é/a/b").read_bytes() == b"1"


def test_a_reader_makes_no_folder(url, root):
    box = gm.open_mailbox(url, create=False)
    assert (keys(box), get(box, "a")) == ([], None)
    with pytest.raises(gm.MailboxRefused):
        put(box, "a", b"1")
    assert not root.exists()


def test_a_folder_that_has_gone_is_an_outage_until_it_is_back(url, root, tmp_path):
    box = gm.open_mailbox(url)
    put(box, "a", b"1")
    root.rename(tmp_path / "away")
    for other in box, pickle.loads(pickle.dumps(box)):
        for call, *arguments in (get, "a"), (keys,), (put, "b", b"2"), (delete, "a"):
            with pytest.raises(gm.MailboxUnavailable, match="deleted"):
                call(other, *arguments)
    assert not root.exists()
    (tmp_path / "away").rename(root)
    shutil.rmtree(root / ".tmp")
    assert answered(put, box, "b", b"2")
    assert keys(box) == ["a", "b"]


@pytest.mark.parametrize(
    ("mode", "folder", "file"),
    [(0o2770, 0o2770, 0o660), (0o3770, 0o2770, 0o660), (0o755, 0o700, 0o600)],
)
def test_new_files_follow_the_umask_except_in_a_groups_folder(mode, folder, file, start_sshd):
    server = start_sshd("-u 077")
    server.home.chmod(mode)
    put(gm.open_mailbox(HOME_RUN), "a/b/c", b"1")
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in server.home.glob("**/[!0-9]")}
    assert modes == {"a": folder, "b": folder, "c": file}
    assert stat.S_IMODE((server.home / "run/.tmp").stat().st_mode) == folder


def test_a_key_cannot_pass_through_a_file_or_a_link(url, root, tmp_path):
    box = gm.open_mailbox(url)
    put(box, "a/b", b"1")
    (root / "link").symlink_to(root / "a")
    (root / "empty").mkdir()
    for key in "a", "a/b/c", "link", "link/c", "k" * 300, ".tmp/a":
        with pytest.raises(ValueError, match="key"):
            put(box, key, b"2")
    assert put(box, "empty", b"2")
    assert keys(box) == ["a/b", "empty"]


def test_a_delete_removes_empty_folders_but_those_of_every_round(url, root):
    box = gm.open_mailbox(url)
    put(box, "blobs/snapshots/1/a/b", b"1")
    delete(box, "blobs/snapshots/1/a/b")
    assert list((root / "blobs/snapshots").iterdir()) == []


def test_wide_and_long_folders_are_listed_whole(url, root):
    names = [f"wide/{n:03d}/x" for n in range(150)] + [f"long/{n:04d}" for n in range(1100)]
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
    assert keys(gm.open_mailbox(url)) == sorted(names)


def test_an_object_over_the_limit_is_not_read(url, monkeypatch):
    box = gm.open_mailbox(url)
    put(box, "a", b"12")
    monkeypatch.delattr(sftp, "read")
    with pytest.raises(gm.ProtocolError):
        asyncio.run(get_at_most(box, "a", 1))


def test_opening_removes_only_the_files_of_dead_writers(url, root):
    (root / ".tmp").mkdir(parents=True)
    dead = [f"{staging._host()}-{2**22 + 1}-{'a' * 16}", f"old-1-{'a' * 16}"]
    kept = [staging.TemporaryNames().new(), f"other-1-{'a' * 16}", "old notes"]
    for name in dead + kept:
        (root / ".tmp" / name).touch()
        if name.startswith("old"):
            os.utime(root / ".tmp" / name, (0, 0))
    keys(gm.open_mailbox(url))
    assert sorted(path.name for path in (root / ".tmp").iterdir()) == sorted(kept)


def test_the_bytes_are_flushed_before_the_link_and_the_folders_after(start_sshd, sftp_server, root):
    log = root.with_name("log")
    start_sshd(f"{sftp_server} -e -l VERBOSE 2>>{log}")
    put(gm.open_mailbox(f"ssh://host{root}"), "a/b", b"1")
    steps = re.findall(r'^(fsync|hardlink) (?:old )?"(.*?)/?"', log.read_text(), re.MULTILINE)
    source = steps[-3][1]
    assert Path(source).parent == root / ".tmp"
    assert steps[-4:] == [
        ("fsync", source),
        ("hardlink", source),
        ("fsync", f"{root}"),
        ("fsync", f"{root}/a"),
    ]


def test_a_server_without_fsync_works_with_a_caution(start_sshd):
    for flags, subjects in ("-P fsync", ["fsync"]), ("", []):
        start_sshd(flags)
        box = gm.open_mailbox(HOME_RUN)
        assert [put(box, "a/b", b"1"), put(box, "a/b", b"2"), get(box, "a/b")] == [
            True,
            False,
            b"1",
        ]
        assert [caution.subject for caution in asyncio.run(box.cautions())] == subjects


def test_calls_wait_until_another_user_has_shared_a_new_folder(
    start_sshd, sftp_server, root, monkeypatch
):
    unprivileged = "setpriv --bounding-set -all " if os.geteuid() == 0 else ""
    start_sshd(f"{unprivileged}{sftp_server}")
    (root / "a").mkdir(parents=True)
    root.chmod(0o2770)
    box = gm.open_mailbox(f"ssh://host{root}")
    sharing = SimpleNamespace(sleep=lambda _: (root / "a").chmod(0o2775))
    monkeypatch.setattr("gradientmail.mailbox.ssh.folder.time", sharing, raising=False)
    for expected, call, *arguments in (True, put, "a/b", b"1"), (b"1", get, "a/b"), (["a/b"], keys):
        (root / "a").chmod(0)
        assert call(box, *arguments) == expected


def test_an_alias_is_billed_like_the_name_that_it_stands_for(start_sshd):
    aliases = "Host gpu\nHostName gpu.example.com\nHost nas.example.com\nHostName 10.0.0.5\n"
    start_sshd().config.write_text(f"ProxyCommand false\n{aliases}")
    assert not gm.open_mailbox("ssh://gpu/run", create=False).describe_store().is_private()
    assert gm.open_mailbox("ssh://nas.example.com/run", create=False).describe_store().is_private()


# Refusals


@pytest.mark.parametrize("change", ["unknown host", "changed host", "unknown user"])
@pytest.mark.parametrize("level", ["INFO", "QUIET"])
def test_a_key_that_ssh_would_ask_about_is_refused(level, change, start_sshd):
    server = start_sshd()
    server.config.write_text(f"LogLevel {level}\n{server.config.read_text()}")
    other = server.new_key("other")
    file, text, advice = {
        "unknown host": (server.known_hosts, "", "check the host's key"),
        "changed host": (server.known_hosts, f"host {other}", "check the host's key"),
        "unknown user": (server.folder / "user_key.pub", other, "ssh-copy-id"),
    }[change]
    file.write_text(text)
    with pytest.raises(gm.MailboxRefused, match=advice):
        gm.open_mailbox(HOME_RUN)
    assert file.read_text() == text
    assert server.logins() == 0


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("-P hardlink", "hard links"),
        ("-P mkdir", "permission denied"),
        ("echo Welcome home", "Welcome.*bashrc"),
    ],
)
def test_an_unfit_server_is_refused(command, reason, start_sshd):
    start_sshd(command)
    with pytest.raises(gm.MailboxRefused, match=reason):
        gm.open_mailbox(HOME_RUN)


def test_a_server_whose_link_takes_a_taken_name_is_refused(url, monkeypatch):
    monkeypatch.setattr(sftp, "link", lambda source, _: sftp.lstat(source))  # always succeeds
    with pytest.raises(gm.MailboxRefused, match="hard links"):
        gm.open_mailbox(url)


def test_a_folder_in_which_another_node_renames_is_refused(url, root):
    box = gm.open_mailbox(url)
    (root / ".tmp" / staging.NO_LINKS).mkdir()
    with pytest.raises(gm.MailboxRefused, match="hard links"):
        put(box, "a", b"1")


def test_a_write_without_space_creates_nothing(start_sshd, sftp_server, root):
    start_sshd(f"ulimit -f 1; trap '' XFSZ; {sftp_server}")
    box = gm.open_mailbox(f"ssh://host{root}")
    with pytest.raises(gm.MailboxUnavailable, match="space"):
        put(box, "a", bytes(2000))
    assert keys(box) == []
    assert list((root / ".tmp").iterdir()) == []


# Connections


def test_a_jump_host_is_followed_and_never_asked_about(start_sshd, tmp_path, monkeypatch):
    server = start_sshd()
    jump = "Host far\nProxyJump near\nRequestTTY force\nRemoteCommand tmux\nHost *\n"
    server.config.write_text(jump + server.config.read_text())
    assert put(gm.open_mailbox("ssh://far/~/run"), "a", b"1")
    assert server.logins() == 2
    dialog = tmp_path / "dialog"
    dialog.write_text("#!/bin/sh\necho yes\n")
    dialog.chmod(0o755)
    monkeypatch.setenv("SSH_ASKPASS", str(dialog))
    monkeypatch.setenv("SSH_ASKPASS_REQUIRE", "force")
    server.known_hosts.write_text("")
    with pytest.raises(gm.MailboxRefused, match="Host key"):
        gm.open_mailbox("ssh://far/~/run")


def test_a_connection_that_the_user_shares_is_not_joined_if_a_separate_login_works(start_sshd):
    """Behind such a master, ssh would send no keepalives, and wait on a silent link for ever."""
    server = start_sshd()
    control = server.folder / "m"
    server.config.write_text(
        f"ControlMaster auto\nControlPath {control}\n{server.config.read_text()}"
    )
    with subprocess.Popen(["ssh", "-N", "host"], stdin=subprocess.DEVNULL) as master:
        try:
            until(control.exists)
            assert put(gm.open_mailbox(HOME_RUN), "a", b"1")
        finally:
            master.terminate()
    assert server.logins() == 2


def test_a_reboot_during_an_upload_is_an_outage_and_leaves_nothing(start_sshd, monkeypatch):
    server = start_sshd()
    box = gm.open_mailbox(HOME_RUN)
    key, data = payload(6 * 2**20)
    write = sftp.write

    def write_and_reboot(handle, offset, chunk):
        if offset == 5 * 2**20:
            server.stop()
        return write(handle, offset, chunk)

    with monkeypatch.context() as patch:
        patch.setattr(sftp, "write", write_and_reboot)
        with pytest.raises(gm.MailboxUnavailable):
            put(box, key, data)
    opened_meanwhile = gm.open_mailbox(HOME_RUN)
    with pytest.raises(gm.MailboxUnavailable, match="refused"):
        keys(opened_meanwhile)
    (partial,) = (server.home / "run/.tmp").iterdir()
    server.start()
    assert answered(keys, box) == []
    assert put(box, key, data)
    assert get(opened_meanwhile, key) == data
    assert not partial.exists()


def test_a_beat_and_a_download_pass_an_upload_that_hangs(start_sshd):
    server = start_sshd()
    box = gm.open_mailbox(HOME_RUN)
    key, data = payload(2**17)
    others = set(server.sessions())
    put(box, key, data)
    uploading = set(server.sessions()) - others
    for process in uploading:
        os.kill(process, signal.SIGSTOP)
    upload = threading.Thread(target=put, args=(box, "large", bytes(2**23)))
    upload.start()
    assert put(box, "beat", b"1")
    assert get(box, key) == data
    assert keys(box) == ["beat", key]
    for process in uploading:
        os.kill(process, signal.SIGCONT)
    upload.join()
    assert server.logins() == 3


def test_copies_reach_the_same_objects_and_a_dropped_mailbox_logs_out(start_sshd):
    server = start_sshd()
    box = gm.open_mailbox(HOME_RUN)
    put(box, "a", b"1")
    assert get(pickle.loads(pickle.dumps(box)), "a") == get(copy.deepcopy(box), "a") == b"1"
    del box
    until(lambda: not server.sessions())


FORKS = """
import asyncio, os, signal, sys
import gradientmail as gm

box = gm.open_mailbox(sys.argv[1])
asyncio.run(box.put_if_absent("before", b""))
if not os.fork():
    signal.alarm(60)
    asyncio.run(box.put_if_absent("child", b""))
    del box
    sys.exit()
os.wait()
signal.signal(signal.SIGINT, lambda *_: None)
os.killpg(0, signal.SIGINT)
print(*asyncio.run(box.list("")))
"""


def test_a_connection_outlives_a_forked_child_and_ctrl_c_but_not_its_process(start_sshd):
    server = start_sshd()
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", FORKS, HOME_RUN]
    assert subprocess.check_output(command, start_new_session=True) == b"before child\n"
    assert server.logins() == 2
    until(lambda: not server.sessions())
