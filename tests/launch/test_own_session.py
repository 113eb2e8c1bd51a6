"""``gradientmail run`` and its variables reach a script that has a session of its own."""

import signal
import sys
from contextlib import nullcontext
from itertools import count
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.launch.adopting import adopting
from tests.session.test_plain_refusals import ROWS, epochs, train
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.session import exit_status
from gradientmail.session.launch import Launch
from gradientmail.session.lookup import ledger_in
from gradientmail.session.session import worker_of


def model():
    return {"weight": np.zeros(4, np.float32)}


@pytest.fixture
def launch(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return adopting("run", request)


SCRIPT = """
import numpy as np, gradientmail as gm
weights = {"weight": np.zeros(4, np.float32)}
with gm.Session(weights, %s, algorithm=gm.DiLoCo.auto(total_samples=5)) as session:
    while not session.stopping:
        weights["weight"] += 1
        session.step(samples=1)
print(session.learner_id, weights["weight"][0])
"""


@pytest.mark.parametrize("mailbox", ["'./run/'", "None"])
def test_the_command_names_the_node_and_restarts_it(mailbox, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    command = ["--", sys.executable, "-c", SCRIPT % mailbox]
    assert main(["run", "run", "--node", "node-1", *command]) == 0
    first = capfd.readouterr().out
    assert first.startswith("node-1 ")
    assert main(["run", "run", "--retries", "2", *command]) == 1
    refusal = capfd.readouterr().err
    assert refusal.count("RunConfigMismatch") == refusal.count("File ") == 1
    assert "--restart" in refusal
    assert "restart=True" not in refusal
    assert main(["run", "run", "--node", "node-1", "--restart", *command]) == 0
    assert capfd.readouterr().out == first


def test_the_variables_work_without_the_command(tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", str(tmp_path))
    monkeypatch.setenv("GRADIENTMAIL_NODE", "pod-3")
    monkeypatch.setenv("GRADIENTMAIL_CHANGES", "lr,data")
    monkeypatch.setenv("GRADIENTMAIL_RESTART", "1")
    _, options = Launch.inherited().applied(None, {"changes": ["frozen"], "config": {"a": 1}})
    assert options["changes"] == ["frozen", "lr", "data"]
    assert (options["restart"], options["config"]) == (True, {"a": 1})
    with gm.Session(model()) as session:
        assert session.learner_id == "pod-3"
    assert (tmp_path / "manifest.json").exists()


def test_without_them_a_session_needs_its_mailbox():
    with pytest.raises(TypeError, match="gradientmail run"):
        gm.Session(model())


def test_a_change_holds_for_one_start(launch):
    def first_epoch(session, loader):
        loader = session.shard(loader)
        for _ in session.epochs(50):
            yield from loader
            return

    launch()
    train(first_epoch, None)
    with pytest.raises(gm.RunConfigMismatch, match="--change lr"):
        train(first_epoch, None, lr=0.2)
    launch("--change", "lr")
    train(first_epoch, None, lr=0.2)
    launch()
    with pytest.raises(gm.RunConfigMismatch, match="--change lr"):
        train(first_epoch, None, lr=0.3)


def test_the_flags_add_to_the_scripts_options(launch):
    launch("--total-samples", "10", "--set", "outer_lr=0.5", "poll_interval=7", "threads=2")
    own = gm.DiLoCo.auto(outer_lr=0.5, keep_every=3)
    with gm.Session(model(), Path("run"), algorithm=own, threads=2, learner_id=None) as session:
        assert worker_of(session)._node.syncer.settings.poll_interval == 7
    options = session.algorithm
    assert (options.total_samples, options.outer_lr, options.keep_every) == (10, 0.5, 3)


@pytest.mark.parametrize(
    ("flags", "arguments", "named"),
    [
        ("", {"mailbox": "other"}, "other"),
        ("", {"mailbox": "run/below"}, "--sweep"),
        ("", {"mailbox": "s3://bucket/run"}, "s3://bucket/run"),
        ("--sweep", {}, "below"),
        ("--node a", {"learner_id": "b"}, "learner_id"),
        ("--stop-timeout 5", {"stop_timeout": 6}, "stop_timeout"),
        ("--set outer_lr=0.5", {"algorithm": gm.DiLoCo.auto(outer_lr=0.4)}, "outer_lr"),
    ],
)
def test_a_disagreement_is_an_error_before_a_run_exists(flags, arguments, named, launch):
    folder = launch(*flags.split())
    with pytest.raises(gm.RunConfigMismatch, match=named):
        gm.Session(model(), **arguments)
    assert list(Path().rglob("manifest.json")) == []
    assert folder.has_reached("final")


def test_an_address_gets_the_commands_endpoint_and_may_not_name_another():
    launch = Launch({"mailbox": "s3://bucket/run?endpoint=http://a"})
    assert launch.applied("s3://bucket/run/", {})[0] == "s3://bucket/run?endpoint=http://a"
    with pytest.raises(gm.RunConfigMismatch, match="http://b"):
        launch.applied("s3://bucket/run?endpoint=http://b", {})


def test_a_loader_follows_the_flags_of_sharding(launch):
    launch("--deal", "books")
    with gm.Session(model()) as session:
        with pytest.raises(gm.RunConfigMismatch, match="deal"):
            session.batches([1, 2], deal=False)
        assert next(session.batches([1, 2])) in (1, 2)


def test_a_sweep_of_sessions_has_addresses_below_the_commands(launch):
    launch("--sweep")
    train(epochs, "run/first")
    train(epochs, "run/second", lr=0.2)
    launch("--sweep")
    with pytest.raises(gm.RunConfigMismatch, match="is finished"):
        train(epochs, "run/first")


def over_epochs(session, loader):
    loader = session.shard(loader)
    for _ in session.epochs(100):
        yield from loader


def over_steps(session, _loader):
    for _ in session.steps(400):
        yield ROWS


def over_batches(session, loader):
    yield from session.batches(loader)


def until_stopping(session, _loader):
    while not session.stopping:
        yield ROWS


def heedless(_session, _loader):
    for _ in range(400):
        yield ROWS


def preempted_in_third_step(loop, *, has_block=True, **options):
    network = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(network.parameters(), lr=0.01)
    session = gm.Session(network, optimizer=optimizer, **options)
    with session if has_block else nullcontext():
        for step, batch in enumerate(loop(session, DataLoader(ROWS, 4))):
            assert step < 4
            if step == 2:
                assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
                signal.raise_signal(signal.SIGTERM)
            optimizer.zero_grad()
            network(batch).tanh().sum().backward()
            optimizer.step()
    return network


@pytest.fixture(autouse=True)
def _keep_this_processes_status():
    yield
    exit_status.forget_all()


@pytest.mark.parametrize("has_block", [False, True])
@pytest.mark.parametrize("loop", [over_epochs, over_steps, over_batches, until_stopping, heedless])
def test_sigterm_uploads_the_last_steps_and_ends_the_script(loop, has_block, launch):
    launch("--set", "sync_every=100", "sync_warmup=0", "fragments=1")
    with pytest.raises(SystemExit, match="143"):
        preempted_in_third_step(loop, has_block=has_block)
    assert gm.align(torch.nn.Linear(2, 1), "run") == 0
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_sigterm_ends_a_loop_that_calls_step(launch):
    launch("--total-samples", "100", "--set", "sync_every=50", "sync_warmup=0", "fragments=1")
    session = gm.Session(model())
    session.step(samples=1)
    signal.raise_signal(signal.SIGTERM)
    with pytest.raises(SystemExit, match="143"):
        session.step(samples=1)
    assert ledger_in("run").progress == 0.02


def test_a_script_with_stop_on_goes_on_after_its_loop(launch):
    launch()
    preempted_in_third_step(over_steps, stop_on=[signal.SIGTERM])


def test_a_script_keeps_its_own_handler(launch):
    launch()
    calls = count()
    signal.signal(signal.SIGTERM, lambda *_: next(calls))
    try:
        with gm.Session(model()) as session:
            signal.raise_signal(signal.SIGTERM)
            session.step(samples=1)
            assert not session.stopping
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    assert next(calls) == 1
