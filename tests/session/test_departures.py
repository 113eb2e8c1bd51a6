"""A node that leaves records why, and the other nodes and the commands show it."""

import asyncio
import json
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from tests.commands.test_report import data_of
from tests.forked import Forked
from tests.patterns.waiting import until
from tests.session.models import QUICK, Events

import gradientmail as gm
from gradientmail import events
from gradientmail.commands import main
from gradientmail.commands.runs.learners import read_fleet
from gradientmail.core.exchange import layout
from gradientmail.features.departures.keys import DEPARTURES, JOURNAL
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.node.records import ExtendedExchange, ExtendedManifest
from gradientmail.session import main_worker

RUN = gm.DiLoCo(2, 1, overlap_steps=0, flush_on_close=True, total_samples=10**6)


def node(folder, name, algorithm=RUN, **options):
    weights = {"w": np.zeros(4, np.float32)}
    options = QUICK | {"callbacks": ()} | options
    return gm.Session(weights, folder, algorithm=algorithm, learner_id=name, **options)


def fail(folder, name, error):
    with suppress(type(error)), node(folder, name):
        raise error


def recorded(folder):
    """The reason and the detail of each node that is away."""
    exchange = ExtendedExchange(gm.FilesystemMailbox(folder))
    exchange.run_id = ExtendedManifest.from_bytes(Path(folder, layout.MANIFEST).read_bytes()).run_id
    found = asyncio.run(read_fleet(exchange, leases=())).absences
    return {name: (each.reason, each.detail) for name, each in found.items()}


@pytest.fixture
def problems(tmp_path, capsys):
    """``problems()`` are those of ``status``, whose exit status agrees with them."""

    def look():
        capsys.readouterr()
        status = main(["status", str(tmp_path), "--json"])
        found = json.loads(capsys.readouterr().out)["problems"]
        assert status == bool(found)
        return found

    return look


class Unprintable(Exception):
    def __str__(self):
        raise TypeError


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (RuntimeError("Authorization: Bearer secret"), ("failed", "RuntimeError")),
        (RuntimeError("CUDA out of memory. secret"), ("failed", "RuntimeError: out of memory")),
        (RuntimeError("can't allocate memory: 9"), ("failed", "RuntimeError: out of memory")),
        (MemoryError(), ("failed", "MemoryError")),
        (Unprintable(), ("failed", "Unprintable")),
        (SystemExit(3), ("failed", "SystemExit: 3")),
        (SystemExit(0), ("stopped", "its script")),
        (SystemExit(143), ("preempted", "SIGTERM")),
        (KeyboardInterrupt(), ("stopped", "Ctrl-C")),
        (SystemExit("secret"), ("failed", "SystemExit")),
        (OSError(28, "secret", "/secret"), ("failed", "OSError: No space left on device")),
        (ConnectionError("url: /bot42:secret/send"), ("failed", "ConnectionError")),
    ],
    ids=range(12),
)
def test_an_error_is_recorded_without_its_text(error, cause, tmp_path):
    fail(tmp_path, "b", error)
    assert recorded(tmp_path) == {"b": cause}
    assert not any(b"secret" in path.read_bytes() for path in tmp_path.rglob("*.json"))


def test_a_clean_exit_is_recorded_with_its_reason(tmp_path):
    short = gm.DiLoCo(2, 1, overlap_steps=0, total_samples=4)
    with node(tmp_path, "a", short) as session:
        session.step(samples=1)
        session.step(samples=1)
    with node(tmp_path, "b", short, stop_on=[signal.SIGTERM]):
        signal.raise_signal(signal.SIGTERM)
    with node(tmp_path, "c", short) as session:
        while not session.stopping:
            session.step(samples=1)
    with suppress(KeyError), node(tmp_path, "c", short, restart=True):  # it only loads the result
        raise KeyError
    assert recorded(tmp_path) == {
        "a": ("stopped", "its script"),
        "b": ("preempted", "SIGTERM"),
        "c": ("finished", ""),
    }


@pytest.mark.parametrize("remedy", ["restart", "replace", "remove", "finish"])
def test_a_crashed_node_is_a_problem_until_something_is_done(remedy, tmp_path, problems):
    with node(tmp_path, "a", callbacks=[seen := Events()]) as first:
        with suppress(RuntimeError), node(tmp_path, "b"):
            until(lambda: seen.of(events.LearnerAppeared))
            raise RuntimeError("CUDA out of memory")
        until(lambda: seen.of(events.LearnerFailed))
        assert seen.of(events.LearnerLeft) == [events.LearnerLeft(learner="b", reason="failed")]
        assert [each.error for each in seen.of(events.LearnerFailed)] == [
            "RuntimeError: out of memory"
        ]
        while first.rounds_seen < 25:  # more than status reads
            first.step(samples=1)
        (problem,) = problems()
        assert "b failed" in problem
        assert "RuntimeError: out of memory" in problem

        if remedy == "restart":
            node(tmp_path, "b").close()
        elif remedy == "replace":
            node(tmp_path, "pod-m4q9").close()
        elif remedy == "remove":
            assert main(["stop", str(tmp_path), "--node", "b"]) == 0
        else:
            first.end_run()
        assert problems() == []


def test_a_new_name_takes_the_place_of_one_node_that_failed_before_it_joined(tmp_path, problems):
    def joins():
        return len(list(tmp_path.glob("journal/*/*.joined.*")))

    with node(tmp_path, "a"):
        with suppress(KeyError), node(tmp_path, "b"), node(tmp_path, "c"):
            until(lambda: joins() == 3)
            raise KeyError
        assert len(problems()) == 2
        node(tmp_path, "d").close()
        assert len(problems()) == 1
        node(tmp_path, "d").close()  # a restart takes its own place
        assert len(problems()) == 1
        node(tmp_path, "e").close()
        assert problems() == []


def test_the_report_keeps_what_happened_before_a_restart(tmp_path):
    run = tmp_path / "run"
    for error in (RuntimeError("CUDA out of memory"), SystemExit(143), KeyboardInterrupt()):
        with suppress(type(error)), node(run, "a") as session:
            first = session.rounds_seen
            while not list(run.glob(f"journal/*/{first + 1:010d}.*.merges.*")):
                session.step(samples=1)
            raise error
    assert main(["report", str(run), "-o", str(tmp_path / "page")]) == 0
    timeline = data_of((tmp_path / "page").read_text("utf-8"))["timeline"]
    start = [["a", "joined", ""], ["a", "became the aggregator", ""]]
    assert [event[2:] for event in timeline] == [
        *start,
        ["a", "failed", "RuntimeError: out of memory"],
        *start,
        ["a", "preempted", "SIGTERM"],
        *start,
        ["a", "stopped", "Ctrl-C"],
    ]


def test_a_node_that_has_left_is_not_blamed_for_an_earlier_failure(tmp_path):
    with node(tmp_path, "a", callbacks=[seen := Events()]):
        fail(tmp_path, "b", KeyError())
        with node(tmp_path, "c"):
            until(lambda: "c" in [each.learner for each in seen.of(events.LearnerAppeared)])
        until(lambda: "c" in [each.learner for each in seen.of(events.LearnerLeft)])
        before = len(seen.of(events.LearnerAppeared)), len(seen.of(events.LearnerLeft))
        with node(tmp_path, "b"):
            until(lambda: len(seen.of(events.LearnerAppeared)) > before[0])
        until(lambda: len(seen.of(events.LearnerLeft)) > before[1])
    assert seen.of(events.LearnerLeft)[-1] == events.LearnerLeft(learner="b", reason="stopped")


def test_a_replaced_process_does_not_blame_its_successor(tmp_path):
    def train_until_replaced():
        with node(tmp_path, "a") as old:
            old.state_dict()  # or the run would be a failed attempt, which the successor replaces
            newer.append(node(tmp_path, "a"))
            until(lambda: old.step(samples=1))

    newer = []
    with pytest.raises(gm.LearnerReplaced):
        train_until_replaced()
    assert recorded(tmp_path) == {}
    newer.pop().close()


@pytest.mark.parametrize("how", ["refuses", "hangs"])
def test_a_store_that_takes_no_record_changes_nothing_else(how, monkeypatch):
    class Choosy(WrappedMailbox):
        async def around(self, call, act):
            if call.key.startswith(DEPARTURES):
                if how == "hangs":
                    await asyncio.Event().wait()
                raise gm.MailboxRefused("denied")
            return await act()

    monkeypatch.setattr(main_worker, "ABANDON_SECONDS", 0.8)
    box = gm.MemoryMailbox()
    with pytest.raises(KeyError, match="mine"), node(Choosy(box), "a"):
        raise KeyError("mine")
    assert not asyncio.run(box.list(layout.LEASES))


def hang_up(folder, how):
    """Get SIGHUP in an open session, and print whether the program has outlived that."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN if how == "nohup" else signal.SIG_DFL)
    if how == "own handler":
        signal.signal(signal.SIGHUP, lambda *_: print("handled"))
    listed = [signal.SIGHUP] if how == "stop_on" else []
    session = node(folder, "a", stop_on=listed, callbacks=[events.log_events])
    if how == "later handler":
        earlier = signal.signal(signal.SIGHUP, lambda *given: earlier(*given) or print("handled"))
    if how == "closed":
        session.close()
        assert signal.getsignal(signal.SIGHUP) == signal.SIG_DFL
    if how == "child" and not (child := os.fork()):
        signal.raise_signal(signal.SIGHUP)
    elif how == "child":
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    else:
        os.kill(os.getpid(), signal.SIGHUP)
        time.sleep(0.05)
    print("alive")
    session.close()


@pytest.mark.parametrize(
    ("how", "status", "printed", "reason"),
    [
        ("unlisted", -signal.SIGHUP, "", "failed"),
        ("stop_on", 128 + signal.SIGHUP, "alive", "failed"),
        ("nohup", 0, "alive", "stopped"),
        ("own handler", 0, "handled alive", "stopped"),
        ("later handler", 0, "handled alive", "stopped"),
        ("closed", -signal.SIGHUP, "", "stopped"),
        ("child", 0, "-1 alive", "stopped"),
    ],
)
def test_a_hangup_is_recorded_and_does_what_it_would_have(how, status, printed, reason, tmp_path):
    with Forked(hang_up, tmp_path, how) as process:
        assert process.wait() == status
        assert process.stdout.split() == printed.split()
        assert ("SIGHUP ends this process" in process.stderr) == (how == "unlisted")
    found, detail = recorded(tmp_path)["a"]
    assert (found, "SIGHUP" in detail) == (reason, reason == "failed")
    assert not list(tmp_path.glob("leases/a/*"))


def terminate_after_closing(folder, has_handler):
    """Get SIGTERM in a handler that was set during a session, and that calls the one before it."""
    signal.signal(signal.SIGTERM, (lambda *_: sys.exit(3)) if has_handler else signal.SIG_DFL)
    with node(folder, "a", stop_on=[signal.SIGTERM]):
        earlier = signal.signal(signal.SIGTERM, lambda number, _: earlier(number, None))
    signal.raise_signal(signal.SIGTERM)


@pytest.mark.parametrize(("has_handler", "status"), [(False, -signal.SIGTERM), (True, 3)])
def test_a_closed_session_swallows_no_stop_signal(has_handler, status, tmp_path):
    with Forked(terminate_after_closing, tmp_path, has_handler) as process:
        assert process.wait() == status


def end_without_a_block(folder, how):
    session = node(folder, "a")
    session.step(samples=1)
    if how == "exit":
        sys.exit(1)
    raise RuntimeError("CUDA error")


@pytest.mark.parametrize(("how", "detail"), [("raise", "RuntimeError"), ("exit", "")])
def test_a_program_without_a_with_block_records_its_failure(how, detail, tmp_path):
    with Forked(end_without_a_block, tmp_path, how) as process:
        assert process.wait() == 1
    reason, found = recorded(tmp_path)["a"]
    assert (reason, detail in found) == ("failed", True)


def test_the_journal_costs_no_request_per_round():
    class Noting(WrappedMailbox):
        async def around(self, call, act):
            if call.key.startswith(JOURNAL):
                calls.append(call.operation)
            return await act()

    calls = []
    with node(Noting(gm.MemoryMailbox()), "a") as session:
        while session.rounds_seen < 30:
            session.step(samples=1)
    assert calls == ["put_if_absent"] * 2  # it has joined, and has become the aggregator
