"""On Windows the package can be imported, and whatever would use a run names WSL2."""

import subprocess
import sys

import pytest

# The standard library is imported first, since it would believe the platform too.
AS_ON_WINDOWS = """
import asyncio, ctypes, mmap, multiprocessing.resource_tracker, os, signal, sys, tempfile
import multiprocessing.connection, multiprocessing.util
for module, names in {
    os: "O_DIRECTORY O_NOFOLLOW O_NONBLOCK fork getuid register_at_fork sysconf",
    mmap: "MADV_DONTNEED MAP_ANONYMOUS MAP_PRIVATE MAP_SHARED PROT_READ PROT_WRITE",
    signal: "SIGHUP SIGKILL SIGUSR1 pthread_sigmask",
}.items():
    for name in names.split():
        delattr(module, name)
sys.modules["fcntl"], sys.platform = None, "win32"
import gradientmail as gm
from gradientmail.commands import main
"""


@pytest.mark.parametrize(
    "call", ["gm.Session({}, 'run')", "gm.align({}, 'run')", "sys.exit(main(['doctor', 'run']))"]
)
@pytest.mark.one_case
def test_the_refusal_names_wsl2(call, tmp_path):
    command = [sys.executable, "-c", AS_ON_WINDOWS + call]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "WSL2" in done.stderr.splitlines()[-1]
    assert ("Traceback" in done.stderr) == call.startswith("gm.")
    assert not list(tmp_path.iterdir())
