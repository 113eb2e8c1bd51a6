"""On sshfs an open file is gone as soon as another machine deletes it."""

import asyncio
import errno
import os

import pytest

import gradientmail as gm


def deleted_at(call, folder, monkeypatch):
    mailbox, real = gm.open_mailbox(folder), getattr(os, call)
    asyncio.run(mailbox.put_if_absent("a", b"old"))

    def fail_once(*_):
        monkeypatch.setattr(os, call, real)
        (folder / "a").unlink()
        raise OSError(errno.ENOENT, "No such file or directory")

    monkeypatch.setattr(os, call, fail_once)
    return mailbox


@pytest.mark.parametrize("call", ["fstat", "readv"])
def test_get_finds_nothing(call, tmp_path, monkeypatch):
    assert asyncio.run(deleted_at(call, tmp_path, monkeypatch).get("a")) is None


def test_put_if_absent_creates_it(tmp_path, monkeypatch):
    assert asyncio.run(deleted_at("fstat", tmp_path, monkeypatch).put_if_absent("a", b"new"))
    assert (tmp_path / "a").read_bytes() == b"new"
