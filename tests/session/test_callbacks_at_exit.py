"""No callback keeps a program alive that ends with an open session."""

import subprocess
import sys

PROGRAM = """
import logging, sys, threading, numpy, gradientmail as gm
logging.basicConfig(level="INFO")
gm.session.EXIT_CALLBACKS_SECONDS = {patience}
gm.session.ABANDON_SECONDS = {patience}
def callback(event):
    if isinstance(event, gm.events.NeverClosed):
        {reaction}
gm.Session(dict(w=numpy.ones(2, "f")), sys.argv[1], callbacks=[callback, gm.events.log_events])
sys.exit(7)
"""


def exit_code(folder, **parts):
    command = [sys.executable, "-c", PROGRAM.format(**parts), folder]
    return subprocess.run(command, capture_output=True, timeout=60, check=False).returncode


def test_a_callback_that_blocks(tmp_path):
    assert exit_code(tmp_path, reaction="threading.Event().wait()", patience=0.1) == 7


def test_a_log_that_is_closed_leaves_no_lease(tmp_path):
    assert exit_code(tmp_path, reaction="sys.stderr.close()", patience=30) == 7
    assert not [path for path in tmp_path.glob("leases/**/*") if path.is_file()]
