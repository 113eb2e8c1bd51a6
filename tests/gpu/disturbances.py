"""What happens to the nodes of some situations in the middle of their job."""

import signal


def kill_aggregator(lab):
    """Kill the node that has merged the newest round, and start it again."""
    if lab.wait_for("aggregators", "a.busy", "b.busy"):
        name = lab.lines_of("aggregators")[-1]
        lab.processes[name].kill()
        lab.processes[name].wait()
        lab.figures.append(f"killed={name}")
        lab.start(name)


def preempt(lab):
    """Send SIGTERM to a node, which must exit with 143, and start it again."""
    if lab.wait_for("a.busy", "b.busy"):
        lab.processes["a"].send_signal(signal.SIGTERM)
        status = lab.processes["a"].wait()
        lab.require(status == 128 + signal.SIGTERM, f"a exited with {status} after SIGTERM")
        lab.start("a")
