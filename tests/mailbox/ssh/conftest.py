"""Servers, and a run's folder on one."""

import os
from contextlib import ExitStack

import pytest
from tests.mailbox.ssh.server import SSH, SSHD, Sshd


def _server(factory, sftp="", settings=""):
    if not (SSH and SSHD):
        pytest.skip("needs OpenSSH's client and server")
    return Sshd(factory.mktemp("sshd"), sftp, settings)


@pytest.fixture(scope="session")
def shared_sshd(tmp_path_factory):
    with _server(tmp_path_factory) as server:
        yield server


@pytest.fixture
def start_sshd(tmp_path_factory, monkeypatch):
    """Starts a server that a test may change or stop, and makes ``ssh`` lead to it."""
    monkeypatch.setattr("gradientmail.mailbox.ssh.logins.PAUSE_SECONDS", 0)
    with ExitStack() as stack:

        def start(sftp="", settings=""):
            server = stack.enter_context(_server(tmp_path_factory, sftp, settings))
            monkeypatch.setenv("PATH", str(server.bin), prepend=os.pathsep)
            return server

        yield start


@pytest.fixture
def root(tmp_path):
    return tmp_path / "run"


@pytest.fixture
def url(shared_sshd, root, monkeypatch):
    """The address of ``root``."""
    monkeypatch.setenv("PATH", str(shared_sshd.bin), prepend=os.pathsep)
    return f"ssh://host{root}"
