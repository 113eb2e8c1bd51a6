"""The examples under the real ``torchrun``: two nodes, a restart, and signals."""

import os
import re
import signal
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from tests.forked import Forked
from tests.session.ranks.launch import until
from tests.session.ranks.models import leases, records
from torch.distributed.run import main

from gradientmail import commands

ROOT = Path(__file__).parents[3]
OPTIONS = ["--standalone", "--nproc-per-node=2", "--local-addr=127.0.0.1"]

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="finds the workers in /proc"),
    pytest.mark.timeout(400),
]


def descendants(pid):
    with suppress(OSError):  # it may end meanwhile
        for file in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in map(int, file.read_text().split()):
                yield child
                yield from descendants(child)


@contextmanager
def torchrun(*arguments):
    """The agent is forked. By default it starts its workers as new interpreters."""
    with Forked(main, [*OPTIONS, *map(str, arguments)], parent=True) as agent:
        try:
            yield agent
        finally:
            left = list(descendants(agent.pid)) if agent.poll() is None else []
            agent.kill()
            for pid in left:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def names(agent):
    return re.findall(r"(\S+) trains on 2 ranks", agent.stdout)


def test_two_nodes_train_together_through_a_restart_and_leave_on_signals(
    tmp_path, monkeypatch, sized
):
    monkeypatch.chdir(ROOT)
    run = tmp_path / "run"
    go = tmp_path / "go"
    monkeypatch.setenv("GO", str(go))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # torchrun sets it too late for forked workers
    example = "examples/many_gpus.py", run, "--rounds=100000"
    # The workers are forked too. At full size, those of one node are new interpreters.
    forked = "--start-method=forkserver", "--run-path", "tests/session/ranks/patient.py"
    fresh = "-m", "tests.session.ranks.patient"

    def wait_for_a_round_of_both():
        start = len(records(run))
        go.touch()
        until(lambda: any(len(record["participants"]) == 2 for record in records(run)[start:]))

    def has_learned():
        losses = [dict(record["participants"][0]["metrics"])["loss"] for record in records(run)]
        return losses[-1] < losses[0] - 1

    with (
        torchrun("--max-restarts=1", *forked, *example) as ddp,
        torchrun(*sized(forked, fresh), *example, "--fsdp") as fsdp,
    ):
        ddp.until(lambda: names(ddp) and names(fsdp))
        wait_for_a_round_of_both()
        go.unlink()
        os.kill(int(re.search(r"rank 0 is process (\d+)", ddp.stdout)[1]), signal.SIGKILL)
        ddp.until(lambda: len(names(ddp)) == 2)
        before, after = names(ddp)
        assert before == after != names(fsdp)[0]
        wait_for_a_round_of_both()
        until(has_learned)
        ddp.send_signal(signal.SIGINT)
        fsdp.send_signal(signal.SIGTERM)
        ddp.wait()
        fsdp.wait()
        for agent in (ddp, fsdp):
            assert re.search("closing signal|via signal", agent.stderr)
            assert "forcefully" not in agent.stderr  # torchrun had to kill nobody
    assert not leases(run)


@pytest.mark.full_size
def test_the_ranks_of_the_pretraining_resume_after_a_signal_and_finish(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    run = tmp_path / "run"
    forked = ("--start-method=forkserver", "--run-path")
    line = *forked, "examples/pretrain.py", run, "--tiny", "--batch-size=2", f"--tokens={10**9}"
    line += "--out", tmp_path, "--save-every=10"
    with torchrun(*line) as first:
        first.until(lambda: first.stdout.count("held-out loss") > 1)
        first.send_signal(signal.SIGTERM)
        first.wait()
        assert "after a signal" in first.stderr
    with torchrun(*line) as second:
        before = len(records(run))
        second.until(lambda: len(records(run)) > before)
        assert commands.main(["stop", str(run)]) == 0
        assert second.wait() == 1, second.stderr  # torchrun's form of the first rank's 4
        assert "resuming after step" in second.stdout
        assert "round" in second.stdout.splitlines()[-1]
    parts = [part for record in records(run) for part in record["participants"]]
    # A step has two ranks with two batches of two windows of 32 bytes.
    assert {part["tokens"] / part["steps"] for part in parts} == {256}
    assert (tmp_path / "model.pt").exists()
