"""``gradientmail run --retries`` starts a command again only if that can mend its failure."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tests.launch.test_run import RUN, run_python, started

from gradientmail.integrations.launch import supervisor

COUNT = """
import os, pathlib, shutil, sys
with open("starts", "a") as file:
    file.write("x")
start = len(pathlib.Path("starts").read_text())
"""
NODE = """
import numpy as np, gradientmail as gm
weights = {"weight": np.zeros(4, np.float32)}
options = gm.DiLoCo.auto(total_samples=%d, sync_every=2, sync_warmup=0, fragments=1)
session = gm.Session(weights, algorithm=options, poll_interval=0.01)
def train():
    while not session.stopping:
        weights["weight"] += 1
        session.step(samples=1)
"""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(supervisor, "FIRST_PAUSE_SECONDS", 0.0, raising=False)


def status_and_starts(code):
    status = run_python(COUNT + code, flags=["--retries", "2", "--node", "a"])
    return status, len(Path("starts").read_text())


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("sys.exit(7)", (7, 3)),
        ("os.kill(os.getpid(), 9)", (137, 3)),
        ("os.kill(os.getpid(), 15)", (143, 1)),
        ("sys.exit(4)", (4, 1)),
        ("pass", (1, 1)),
    ],
)
def test_a_failure_is_retried_and_a_stop_is_not(code, expected):
    assert status_and_starts(code) == expected


def test_a_node_that_fails_after_the_jobs_end_repeats_its_save():
    assert status_and_starts(NODE % 6 + "train(); session.close(); assert start > 1") == (0, 2)


def test_a_stop_is_not_undone_by_a_failure_after_it():
    code = "gm.stop('mailbox', at_round=8); train(); session.close(); sys.exit(1)"
    assert status_and_starts(NODE % 10**9 + code) == (4, 1)


def test_a_stop_that_the_failed_node_has_missed_holds_too():
    code = "gm.stop('mailbox', at_round=8); train(); os._exit(1)"
    assert status_and_starts(NODE % 10**9 + code) == (4, 1)


def test_a_stop_that_lies_ahead_prevents_no_retry():
    code = "gm.stop('mailbox', at_round=1000); os._exit(1)"
    assert status_and_starts(NODE % 10**9 + code) == (1, 3)


def test_a_replaced_node_does_not_come_back():
    code = "gm.Session({'weight': np.zeros(4, np.float32)}).close(); train()"
    assert status_and_starts(NODE % 10**9 + code) == (1, 1)


def test_sigterm_between_two_starts_ends_it():
    command = [*RUN[:-1], "--retries", "2", "--", sys.executable, "-c"]
    with started(*command, COUNT + "print('ready'); sys.exit(1)", stderr=subprocess.PIPE) as node:
        assert "again" in node.stderr.readline()
        node.send_signal(signal.SIGTERM)
        assert node.wait(60) == 143
    assert Path("starts").read_text() == "x"
