"""A plugin that cuts pytest's own work, which exceeds that of most tests here.

No test depends on it. If a new pytest breaks it, run with ``-p no:tests.overhead``.
"""

import atexit
import ctypes
import gc
import logging
import os
import platform
import struct
import sys
import time
from contextlib import contextmanager, suppress
from functools import cache, lru_cache
from unittest.mock import patch

import pytest
from _pytest.assertion import rewrite

BATCH_SECONDS = 0.03
"""Seconds for which a worker's reports accumulate before the main process reads them."""

COMPUTING = ("algorithm", "backend", "benchmarks", "exchange", "node", "simulation", "verification")
"""The folders whose tests mostly compute on one thread and seldom wait."""


def pytest_configure(config):
    """A worker exits without unloading the frameworks, which takes seconds after all is reported.

    The exit functions that tests and frameworks register later still run before this one.
    """
    if hasattr(config, "workerinput"):
        worker = os.getpid()
        atexit.register(lambda: os.getpid() == worker and os._exit(0))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_newgateway(gateway):
    """Read reports in batches. Each test sends six, and each would wake two threads."""
    read = gateway._io.read

    def read_in_batches(size):
        began = time.monotonic()
        data = read(size)
        if time.monotonic() - began > 0.001:  # the pipe was empty
            time.sleep(BATCH_SECONDS)
        return data

    gateway._io.read = read_in_batches


@pytest.hookimpl(wrapper=True)
def pytest_collection(session):
    """Importing the tests makes a million objects and little garbage."""
    set_time_slice(long=True)
    gc.disable()
    try:
        if hasattr(session.config, "workerinput") and session.config.args == ["tests"]:
            compile_own_share(session.config)
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def compile_own_share(config):
    """In a fresh clone, every worker would otherwise rewrite the assertions of every file."""
    number, workers = int(config.workerinput["workerid"][2:]), config.workerinput["workercount"]
    for file in sorted(config.rootpath.glob("tests/**/test_*.py"))[number::workers]:
        cached = rewrite.get_cache_dir(file) / (file.stem + rewrite.PYC_TAIL)
        if not cached.exists() and rewrite.try_makedirs(cached.parent):
            with suppress(SyntaxError, Warning):  # the collection reports these
                stamp, code = rewrite._rewrite_test(file, config)
                rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, stamp, cached)


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session):
    session.gethookproxy = cache(session.gethookproxy)  # every conftest.py is loaded by now
    with patch("_pytest.logging.catching_logs", catching_root_logs):
        return (yield)


@contextmanager
def catching_root_logs(handler, level=None):
    """Capture the root logger only. pytest would search hundreds of loggers six times a test."""
    before = logging.root.level
    if level is not None:
        handler.setLevel(level)
        logging.root.setLevel(min(before, level))
    logging.root.addHandler(handler)
    try:
        yield handler
    finally:
        logging.root.removeHandler(handler)
        if level is not None:
            logging.root.setLevel(before)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_protocol(item, nextitem):
    """After each file, hide the surviving objects from the collector, which simulations run."""
    set_time_slice(long=item.nodeid.removeprefix("tests/").startswith(COMPUTING))
    result = yield
    if nextitem is None:
        gc.unfreeze()  # so that the last collection finds every unclosed resource
    if nextitem is None or nextitem.path != item.path:
        gc.collect()
        gc.freeze()
    return result


@lru_cache(maxsize=1)  # skips a call that changes nothing
def set_time_slice(*, long):
    """Have Linux 6.12 or newer switch this thread less often, which keeps the core's caches warm.

    The thread's share of the cores stays the same. New threads and processes get the default.
    """
    sched_setattr = {"x86_64": 314, "aarch64": 274}.get(platform.machine())
    if sys.platform == "linux" and sched_setattr:
        size, reset_on_fork, nanoseconds = 48, 1, 20_000_000 if long else 0
        fields = size, os.SCHED_OTHER, reset_on_fork, os.nice(0), 0, nanoseconds, 0, 0
        ctypes.CDLL(None).syscall(sched_setattr, 0, struct.pack("IIQiIQQQ", *fields), 0)
