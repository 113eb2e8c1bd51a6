"""Payloads that travel over several connections."""

import threading

import pytest
from tests.mailbox.s3.boxes import get, keys, payload, put
from tests.mailbox.ssh.test_store import HOME_RUN, until

import gradientmail as gm
from gradientmail.mailbox.ssh import sftp, window

MIB = 2**20


@pytest.mark.parametrize(
    ("mbit", "round_trip", "is_full"),
    [(145, 0.1, True), (700, 0.02, True), (80, 0.1, False), (1000, 0.001, False)],
)
def test_a_window_is_full_only_if_it_limits_the_throughput(mbit, round_trip, is_full):
    measured = window.Window()
    measured.record(100, round_trip, 0)
    for batch in range(12):  # four are in flight
        measured.record(MIB, 4 * MIB / (mbit * 125e3), max(batch - 3, 0) * MIB)
    measured.record(100, round_trip, measured.delivered)
    assert measured.is_full is is_full


@pytest.fixture
def server(start_sshd, monkeypatch):
    """A server on which every window counts as full."""
    monkeypatch.setattr(window, "FULL_SHARE", 0.0)
    return start_sshd()


@pytest.fixture
def box(server):
    """A mailbox with two connections in each direction."""
    opened = gm.open_mailbox(f"{HOME_RUN}?connections=2")
    key, data = payload(12 * MIB)
    put(opened, key, data)
    get(opened, key)
    pool = opened._of_process().pool
    until(lambda: len(pool.ready("upload")) == len(pool.ready("download")) == 2)
    return opened


def share_between_threads(monkeypatch, name, *, second_fails=False):
    """Make the first chunk's request wait until a second thread has taken a stripe."""
    request = getattr(sftp, name)
    has_joined = threading.Event()

    def waiting(handle, offset, *data):
        if offset == 0:
            assert has_joined.wait(60)
        elif offset == MIB:
            has_joined.set()
            handle = b"none" if second_fails else handle
        return request(handle, offset, *data)

    monkeypatch.setattr(sftp, name, waiting)


def test_one_payload_is_spread_over_the_connections(box, server, monkeypatch):
    share_between_threads(monkeypatch, "write")
    share_between_threads(monkeypatch, "read")
    key, data = payload(13 * MIB + 5)
    assert put(box, key, data)
    assert (server.home / "run" / key).read_bytes() == data
    assert get(box, key) == data
    assert server.logins() == 5


def test_a_failed_stripe_fails_the_whole_transfer(box, monkeypatch):
    share_between_threads(monkeypatch, "write", second_fails=True)
    share_between_threads(monkeypatch, "read", second_fails=True)
    with pytest.raises(gm.MailboxUnavailable):
        put(box, *payload(8 * MIB))
    (earlier,) = keys(box)
    with pytest.raises(gm.MailboxUnavailable):
        get(box, earlier)


def test_transfers_go_on_if_the_server_refuses_more_connections(server):
    box = gm.open_mailbox(HOME_RUN)
    put(box, *payload(MIB))
    (server.folder / "user_key.pub").unlink()
    for size in (12 * MIB, 13 * MIB):
        key, data = payload(size)
        assert put(box, key, data)
        assert get(box, key) == data
    assert server.logins() == 2


def test_an_invalid_limit_is_refused(url):
    with pytest.raises(ValueError, match="connections"):
        gm.open_mailbox(f"{url}?connections=0")
