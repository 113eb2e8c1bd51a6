"""Prints the package's functions that steady rounds of the published design enter, one a line.

Two sessions share a mailbox in memory. The trace covers all threads, from round 12 to round 24.
"""

import sys
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np

import gradientmail as gm

PACKAGE = Path(gm.__file__).parent


def train(nodes, until_round):
    while min(session.rounds_seen for _, session in nodes) < until_round:
        for model, session in nodes:
            for name in model:
                model[name] -= 0.01
            session.step(samples=1)
        time.sleep(0.01)


def traced(work):
    entered = set()

    def note(code, _offset):
        entered.add(code)
        return sys.monitoring.DISABLE

    tool = sys.monitoring.PROFILER_ID
    sys.monitoring.use_tool_id(tool, "rounds")
    sys.monitoring.register_callback(tool, sys.monitoring.events.PY_START, note)
    sys.monitoring.set_events(tool, sys.monitoring.events.PY_START)
    work()
    sys.monitoring.set_events(tool, 0)
    return entered


def main():
    mailbox = gm.MemoryMailbox()
    options = gm.DiLoCo.published(8, 2)
    with ExitStack() as stack:
        nodes = []
        for node in ("a", "b"):
            model = {name: np.zeros((8, 8), np.float32) for name in ("first", "second")}
            session = gm.Session(
                model, algorithm=options, mailbox=mailbox, learner_id=node, poll_interval=0.02
            )
            nodes.append((model, stack.enter_context(session)))
        train(nodes, 12)
        entered = traced(lambda: train(nodes, 24))
    for code in entered:
        path = Path(code.co_filename)
        if path.is_relative_to(PACKAGE) and not code.co_name.startswith("<"):
            print(path.relative_to(PACKAGE).as_posix(), code.co_qualname)


if __name__ == "__main__":
    main()
