"""Settings of all tests: how many random examples, and that a failure can be repeated."""

import atexit
import gc
import logging
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from tests.ordering import ordered
from tests.sizes import select

from gradientmail.arithmetic.numpy.compiler import COMPILER
from gradientmail.utils.project_sources import project_sources

pytest.register_assert_rewrite("tests.backend.contract", "tests.session.job.contract")

# A shell without job control has what it starts in the background ignore Ctrl-C, and its children.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# Likewise, ``nohup`` has SIGHUP ignored. A handler keeps that, but children do not inherit it.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)

# No test may reach Hugging Face's own servers by an hf:// address. Nobody listens on this port.
os.environ["GRADIENTMAIL_HF_ENDPOINT"] = "http://127.0.0.1:9"

# Many processes share few cores, so PyTorch's idle threads must sleep instead of spinning.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # NumPy's threads spin regardless

# Without cached bytecode each of a hundred interpreters would compile all that it imports.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

gc.set_threshold(10_000)  # the default of 700 costs seconds in simulations and imports

# Speed varies with what else the machine is doing, so no example has a deadline. On failure the
# example itself and the blob that repeats it are printed.
settings.register_profile(
    "random",
    derandomize=False,
    max_examples=50,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
# Every machine draws the same examples, unless it passes --hypothesis-profile=random.
settings.register_profile("fixed", settings.get_profile("random"), derandomize=True)
settings.load_profile("fixed")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Longer chaos runs (``tests/processes/test_chaos.py``) and more simulated schedules."""
    parser.addoption("--full-size", action="store_true", help="all cases, at their full sizes")
    parser.addoption("--schedules", type=int, help="random schedules; 10000 for all")
    parser.addoption("--chaos-seconds", type=float, default=15.0, help="how long chaos lasts")
    parser.addoption("--chaos-seed", type=int, default=1, help="the seed of what happens in it")
    parser.addoption("--fault-seconds", type=float, default=8.0, help="of a bucket that breaks")
    parser.addoption("--outage-seconds", type=float, default=2.0, help="of a bucket that is away")


def pytest_configure(config):
    """A worker exits without unloading the frameworks, which takes seconds after all is reported.

    The exit functions that tests and frameworks register later still run before this one.
    """
    if hasattr(config, "workerinput"):
        worker = os.getpid()
        atexit.register(lambda: os.getpid() == worker and os._exit(0))


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Importing the tests makes a million objects and little garbage."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    select(config, items)
    yield  # -m and -k apply here
    items[:] = ordered(items)


@pytest.fixture(autouse=True, scope="session")
def _no_kernels():
    """The work of many tests adds up, and must not start a compiler in the middle of one."""
    COMPILER._has_begun.acquire(blocking=False)


def pytest_collection_finish():
    """A process's first session hashes all collected tests, which must not time that test out."""
    project_sources()


@pytest.fixture(autouse=True, scope="module")
def _frozen_heap():
    """Hide older objects from the garbage collector, which every simulation runs.

    Each collection would otherwise walk the frameworks and all collected tests.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def _propagating_loggers():
    """Three times a test, pytest adds its handlers to each logger that does not propagate."""
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if name.startswith("torch") and "__" not in name and isinstance(logger, logging.Logger):
            logger.propagate = True


@pytest.fixture(autouse=True, scope="session")
def _no_rescued_files_in_the_checkout():
    """A node that fails saves its weights in the working folder."""
    pattern = "gradientmail-*.safetensors"
    root = Path.cwd()
    earlier = set(root.glob(pattern))
    yield
    for path in set(root.glob(pattern)) - earlier:
        path.unlink(missing_ok=True)


def pytest_sessionfinish():
    gc.unfreeze()


@pytest.fixture
def sized(request):
    """``sized(200, 1000)`` is 200 in a plain run, and 1000 with ``--full-size``."""
    return lambda small, full: full if request.config.getoption("--full-size") else small


@pytest.fixture
def chaos_seconds(request: pytest.FixtureRequest) -> float:
    """How long a chaos run lasts."""
    return float(request.config.getoption("--chaos-seconds"))


@pytest.fixture
def chaos_seed(request: pytest.FixtureRequest) -> int:
    """What a chaos run draws from."""
    return int(request.config.getoption("--chaos-seed"))


@pytest.fixture
def count(record_property: Callable[[str, object], None]) -> Callable[[str, int], None]:
    """``count("single faults", 6)`` adds to a sum that is printed when all tests have run."""
    return lambda label, number: record_property(f"counted {label}", number)


@pytest.fixture
def patient_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine may need over 0.8 s to leave. Tests of hanging stores set their own limit."""
    monkeypatch.setattr("gradientmail.session.main_worker.ABANDON_SECONDS", 60.0)


@pytest.fixture
def one_closer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The closer keeps its role while it lives, however slow the machine is."""
    monkeypatch.setattr("gradientmail.core.syncer.waits.takeover", lambda _: 100.0)


@pytest.fixture
def threads_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaving waits for the session's threads, however slow the machine is."""
    from gradientmail.utils.loop_thread import LoopThread  # NumPy must load after the settings

    stop = LoopThread.stop
    monkeypatch.setattr(LoopThread, "stop", lambda thread, seconds: stop(thread, 200 * seconds))
    monkeypatch.setattr("gradientmail.utils.loop_thread.LAST_CALLS_SECONDS", 60.0)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print each reason for skipping once, and what the tests counted. Failures follow."""
    skipped = Counter(report.longrepr[2] for report in terminalreporter.getreports("skipped"))
    for reason, number in skipped.most_common():
        terminalreporter.write_line(f"skipped {number}: {reason.removeprefix('Skipped: ')}")
    sums: Counter[str] = Counter()
    for report in terminalreporter.getreports("passed"):
        for name, value in report.user_properties:
            if name.startswith("counted ") and isinstance(value, int):
                sums[name.removeprefix("counted ")] += value
    if sums:
        text = ", ".join(f"{number} {label}" for label, number in sorted(sums.items()))
        terminalreporter.write_line(f"held: {text}")


@pytest.fixture(autouse=True)
def _own_exit_status():
    """A test that leaves a job unfinished must not set the exit status of pytest."""
    yield
    if exit_status := sys.modules.get("gradientmail.session.exit_status"):
        exit_status.forget_all()
