"""One node of ``link.py --traffic``. Its steps are paced by the clock, and cost next to nothing.

The run has no options, so it chooses its period.
"""

import json
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np

import gradientmail as gm
from real_networks.network import DEVICE, publish, wait_for

FRAGMENTS = 8
STEP_SECONDS = 0.5
SKIPPED_ROUNDS = 8
PERIODS = 4
"""In the measured periods, 1 of the 8 fragments is stored whole."""
METHODS = ("no options", "with merge")


@dataclass(frozen=True)
class Traffic:
    """The task of one node."""

    method: str
    rank: int
    parameters: int
    url: str


def counters() -> np.ndarray:
    """Seconds, and the bytes that this node's link has sent and received, with all headers."""
    folder = Path("/sys/class/net", DEVICE, "statistics")
    return np.array(
        [time.monotonic(), *(int((folder / name).read_text()) for name in ("tx_bytes", "rx_bytes"))]
    )


def train(job: Traffic) -> None:
    """Join, wait until the links are shaped, and step until the benchmark ends."""
    parent = os.getppid()
    model = {f"w{i}": np.zeros(job.parameters // FRAGMENTS, np.float32) for i in range(FRAGMENTS)}
    session = gm.Session(model, job.url, learner_id=f"n{job.rank}")
    publish(f"ready-{job.rank}", "")
    wait_for("go")
    random = np.random.default_rng(job.rank)
    marks = []
    goals = [SKIPPED_ROUNDS, SKIPPED_ROUNDS + PERIODS * FRAGMENTS]
    while os.getppid() == parent:
        time.sleep(STEP_SECONDS)
        for values in model.values():  # a payload's size does not depend on its values
            values[:1000] += random.standard_normal(1000, np.float32)
        session.step(samples=1)
        if len(marks) < 2 and session.rounds_seen >= goals[len(marks)]:
            marks.append(np.append(counters(), session.rounds_seen / FRAGMENTS))
            if len(marks) == 2:
                *grown, passed = marks[1] - marks[0]
                publish(f"result-{job.rank}", json.dumps([amount / passed for amount in grown]))


if __name__ == "__main__":
    train(Traffic(**json.loads(sys.argv[1])))
