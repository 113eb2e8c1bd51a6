"""Chooses the device, spreads the slow situations over the workers, and prints the figures."""

import os
import subprocess
import sys

import pytest


def sees_cuda():
    """Ask another process, so that no process of pytest imports PyTorch."""
    code = "import torch; print(torch.cuda.is_available())"
    return subprocess.check_output([sys.executable, "-c", code], text=True).endswith("True\n")


def pytest_configure(config):
    """The workers and the situations inherit the choice."""
    if not hasattr(config, "workerinput"):
        kind = os.environ.get("GPU_SUITE_DEVICE") or ("cuda" if sees_cuda() else "cpu")
        is_full = kind == "cuda" or config.getoption("--full-size")
        os.environ["GPU_SUITE_DEVICE"] = kind
        os.environ["GPU_SUITE_SIZE"] = "full" if is_full else "tiny"


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Deal the cases out in turn, since xdist gives each worker a consecutive part of the list."""
    workers = getattr(config, "workerinput", {}).get("workercount", 1)
    items[:] = [item for worker in reversed(range(workers)) for item in items[worker::workers]]


def pytest_terminal_summary(terminalreporter):
    """Print one line of figures for each situation that has passed."""
    device = os.environ["GPU_SUITE_DEVICE"]
    size = os.environ["GPU_SUITE_SIZE"]
    terminalreporter.section(f"figures of a/b/plain, on {device} at the {size} size")
    lines = [
        line
        for report in terminalreporter.getreports("passed")
        for name, line in report.user_properties
        if name == "figures"
    ]
    for line in sorted(lines):
        terminalreporter.write_line(line)
