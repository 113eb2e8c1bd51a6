"""Two short runs of two nodes. The first node is the closer, and the second leaves first."""

import math
from dataclasses import replace

from tests.simulator.scenarios import Fault, NodeScenario, Scenario
from tests.simulator.store import Connection

import gradientmail as gm

LINK = Connection(latency_seconds=0.05)
BY_LENGTH = Scenario(
    gm.DiLoCo(sync_every=4, fragments=2, flush_on_close=True, total_samples=64),
    (
        NodeScenario("a", connection=LINK, overrun_steps=4),
        NodeScenario("b", joins_at=1.0, connection=LINK),
    ),
    seconds=8.0,
    poll_interval=1.0,
    lease_every=6.0,
    lease_timeout=15.0,
    restart_seconds=math.inf,
)
"""The closer overruns, so it commits further rounds while the other node waits to leave."""
ON_REQUEST = replace(
    BY_LENGTH,
    algorithm=replace(BY_LENGTH.algorithm, total_samples=None),
    faults=(Fault(5.0, "end_run", 1, seconds=4.0),),
)
