"""Logins that are refused, stall, or need the user's ControlMaster."""

import subprocess
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.mailbox.s3.boxes import get, keys, payload, put
from tests.mailbox.ssh.test_store import HOME_RUN, until

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.mailbox.ssh import logins


@pytest.mark.parametrize("sessions", [1, 10])
def test_the_users_master_is_used_if_a_separate_login_is_refused(sessions, start_sshd):
    server = start_sshd(settings=f"MaxSessions {sessions}")
    control = server.folder / "m"
    sharing = f"ControlMaster auto\nControlPath {control}\n"
    server.config.write_text(sharing + server.config.read_text())
    key, data = payload(2**17)
    with subprocess.Popen(["ssh", "-N", "host"], stdin=subprocess.DEVNULL) as master:
        try:
            until(control.exists)
            (server.folder / "user_key.pub").unlink()
            box = gm.open_mailbox(HOME_RUN)
            assert put(box, key, data)
            assert get(box, key) == data
        finally:
            master.terminate()
    with pytest.raises(gm.MailboxRefused, match="ControlMaster"):
        gm.open_mailbox(HOME_RUN)


def stall(server, pattern):
    """Let each ``ssh`` whose arguments match wait for its input's end. Returns a file of them."""
    stalled = server.folder / "stalled"
    stalled.touch()
    wait = f'case "$*" in {pattern}) echo "$*" >>{stalled}; exec cat 3>&1 >/dev/null;; esac; exec '
    wrapper = server.bin / "ssh"
    wrapper.write_text(wrapper.read_text().replace("exec ", wait))
    return stalled


def test_the_users_master_is_used_if_a_separate_login_keeps_waiting(start_sshd, monkeypatch):
    monkeypatch.setattr(logins, "SEPARATE_SECONDS", 0.1)
    server = start_sshd()
    control = server.folder / "m"
    sharing = f"ControlMaster auto\nControlPath {control}\n"
    server.config.write_text(sharing + server.config.read_text())
    stalled = stall(server, "*ControlPath=none*")
    key, data = payload(2**17)
    with subprocess.Popen(["ssh", "-N", "host"], stdin=subprocess.DEVNULL) as master:
        try:
            until(control.exists)
            box = gm.open_mailbox(HOME_RUN)
            assert put(box, key, data)
            assert get(box, key) == data
        finally:
            master.terminate()
    assert (len(stalled.read_text().splitlines()), server.logins()) == (1, 1)


@pytest.mark.parametrize("has_master", [False, True])
def test_all_attempts_at_one_login_share_its_time_limit(has_master, monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)

    def wait_for_login(seconds):
        clock.now += max(seconds, 0)
        return False

    connection = Mock(is_ready=False, failure=None, wait_for_login=wait_for_login)
    monkeypatch.setattr(logins, "time", clock)
    monkeypatch.setattr(logins, "SshConnection", lambda *_, **__: connection)
    monkeypatch.setattr(logins, "has_master", lambda _: has_master)
    attempts = logins.Logins("host")
    for _ in range(3):
        assert attempts.connect() is connection.stalled.return_value
    assert (clock.now, attempts.uses_master) == (25, has_master)


def test_run_waits_for_only_one_stalled_login(start_sshd, monkeypatch, capsys):
    monkeypatch.setattr(logins, "WAIT_SECONDS", 0.2)
    monkeypatch.setattr("gradientmail.mailbox.retrying.FIRST_DELAY_SECONDS", 0.01)
    stalled = stall(start_sshd(), "*sftp")
    assert main(["run", HOME_RUN, "--", "true"]) == 1
    assert "still logging in" in capsys.readouterr().err
    assert len(stalled.read_text().splitlines()) == 1


def test_refused_logins_back_off_until_the_key_works_again(start_sshd, monkeypatch):
    server = start_sshd()
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(logins, "time", clock)
    monkeypatch.setattr(logins, "PAUSE_SECONDS", 1.0)
    monkeypatch.setattr(logins, "RETRY_WAIT_SECONDS", 60.0)
    attempts = []
    connect = logins.SshConnection

    def counted(*arguments, **options):
        attempts.append(clock.now)
        return connect(*arguments, **options)

    monkeypatch.setattr(logins, "SshConnection", counted)
    authorized = server.folder / "user_key.pub"
    removed = authorized.rename(server.folder / "removed")
    box = gm.open_mailbox(HOME_RUN, create=False)
    while clock.now < 15:
        for key in "record", payload(1)[0]:
            with pytest.raises(gm.MailboxRefused, match="Permission denied"):
                get(box, key)
        clock.now += 1
    removed.rename(authorized)
    assert keys(box) == []
    assert attempts == [0, 5, 15]


def test_a_stalled_login_is_reported_in_sshs_words_and_may_still_succeed(start_sshd, monkeypatch):
    monkeypatch.setattr(logins, "WAIT_SECONDS", 0.0)
    server = start_sshd()
    approval = server.folder / "approval"
    wait = f"echo Visit this page >&2; until [ -e {approval} ]; do sleep 0.02; done; exec "
    wrapper = server.bin / "ssh"
    wrapper.write_text(wrapper.read_text().replace("exec ", wait))
    box = gm.open_mailbox(HOME_RUN)

    def outcome():
        time.sleep(0.01)
        try:
            return str(put(box, "a", b"1"))
        except gm.MailboxUnavailable as error:
            return str(error)

    until(lambda: "Visit this page" in outcome())
    approval.touch()
    until(lambda: outcome() == "True")
    assert server.logins() == 1
