"""Every warning is an event, so that a session's callbacks get it."""

import ast
from pathlib import Path

import numpy as np

import gradientmail as gm
from gradientmail.events import FeatureOff, log_events
from gradientmail.events.process import announce_in_process

SOURCE = Path(gm.__file__).parent
WARNING_CALLS = {"warn", "warn_explicit", "warning", "error", "exception", "critical", "fatal"}
OFF = FeatureOff(subject="kernels", detail="there are no kernels", advice="Install them")


def is_warning(node):
    """Whether this names a warning function of ``warnings``, ``logging`` or a logger."""
    if isinstance(node, ast.ImportFrom):
        return node.module == "warnings"
    if not isinstance(node, ast.Attribute) or node.attr not in WARNING_CALLS:
        return False
    owner = ast.unparse(node.value).lower()
    return owner == "warnings" or "logg" in owner


def test_only_failures_of_callbacks_and_log_handlers_bypass_the_callbacks():
    found = [
        path.relative_to(SOURCE).as_posix()
        for path in sorted(SOURCE.rglob("*.py"))
        for node in ast.walk(ast.parse(path.read_text()))
        if is_warning(node)
    ]
    assert found == ["events/reporting.py", "utils/loop_thread.py"]


def session_with(mailbox, *callbacks):
    return gm.Session({"w": np.zeros(4, "float32")}, mailbox, callbacks=callbacks)


def test_an_event_of_the_process_reaches_each_open_session_and_is_logged_once(tmp_path, caplog):
    first, second = [], []
    with session_with(tmp_path / "a", log_events, first.append):
        with session_with(tmp_path / "b", log_events, second.append):
            announce_in_process(OFF)
        announce_in_process(OFF)
    announce_in_process(OFF)
    assert (first.count(OFF), second.count(OFF)) == (2, 1)
    assert caplog.messages.count(str(OFF)) == 3


def test_a_warning_about_the_loop_reaches_the_callbacks_and_the_log(tmp_path, caplog):
    heard = []
    weights = {"w": np.zeros(4, "float32")}
    run = gm.DiLoCo.auto(total_samples=8)
    with gm.Session(weights, tmp_path, algorithm=run, callbacks=[heard.append]) as session:
        for _ in range(2):
            for _ in session.batches(list(range(8))):
                weights["w"] += 1
                session.step(samples=1)
    (warning,) = (event for event in heard if getattr(event, "subject", None) == "empty epoch")
    assert caplog.messages.count(str(warning)) == 1
