"""The ids that nodes get by default."""

import os
import re
import socket
import subprocess
import sys

import pytest

from gradientmail.core.exchange import node_ids


@pytest.mark.parametrize(
    ("host", "start"),
    [
        ("Node_7.Example.org", "node-7-example-org-"),
        ("h" * 200, "hhh"),
        ("--", "node-"),
        ("機械", "node-"),
        ("", "node-"),
    ],
)
def test_the_default_id_is_host_and_process(
    host: str, start: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    learner = node_ids.default_learner_id()
    assert node_ids.check_learner_id(learner) == learner
    assert learner.startswith(start)
    assert learner.endswith(f"-{os.getpid()}")
    assert node_ids.default_learner_id() == learner  # a notebook's new session takes the old one's


TWIN = """
import os, random, socket
from gradientmail.core.exchange.node_ids import default_learner_id
random.seed(0)
socket.gethostname = lambda: "trainer-0"
os.getpid = lambda: 1
print(default_learner_id(), flush=True)
if os.fork():
    os.wait()
else:
    print(default_learner_id())
"""


@pytest.mark.full_size
def test_processes_with_one_host_name_and_process_id_have_ids_of_their_own() -> None:
    """As in two containers; also a child made by fork."""
    command = [sys.executable, "-c", TWIN]
    names = [
        name
        for _ in range(2)
        for name in subprocess.run(
            command, capture_output=True, text=True, check=True, timeout=60
        ).stdout.split()
    ]
    assert len(set(names)) == 4
    assert all(re.fullmatch(r"trainer-0-[0-9a-f]{8}-1", name) for name in names)
