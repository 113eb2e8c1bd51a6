"""The usual result, which every situation must have.

- All processes exit with 0, and print no traceback.
- The library does not warn, except that a node is late.
- The nodes share the steps, over several rounds.
- They end with exactly the weights of each other, of ``gm.export`` and of ``gm.align``.
- Their loss is about as good as the plain script's.
"""

import re
from pathlib import Path

from tests.gpu.weights import distance, read_floats

import gradientmail as gm

LIBRARY = re.escape(str(Path(gm.__file__).parent))
ERROR = re.compile(r"^\S*\s?[\w.]*(?:Error|Exception)\b.*|^Timeout .*", re.MULTILINE)
PYTHON_WARNING = re.compile(rf"{LIBRARY}/(\S+: \w*Warning: (.*))")
LEAST_GAIN = 0.85
"""The nodes must lower the loss by this share of what the plain script lowers it by."""
LEAST_ROUNDS = 4
MOST_STEPS = 1.3
"""The nodes together may make this many times the plain script's steps."""


def check_processes(lab):
    """Check the exit statuses and the output. Return whether every role has recorded a result."""
    for name, process in lab.processes.items():
        output = lab.output(name)
        error = ERROR.search(output)
        cause = f" ({error[0][:200]})" if error else ""
        if lab.require(process.poll() == 0, f"{name} exited with {process.poll()}{cause}"):
            lab.require("Traceback (most" not in output, f"{name} printed a traceback{cause}")
        for line, message in PYTHON_WARNING.findall(output):
            lab.require(message in lab.output("plain"), f"{name} warned at {line[:300]}")
    for line in dict.fromkeys(lab.lines_of("warnings")):
        lab.failures.append(f"warning of {line[:400]}")
    if delays := lab.lines_of("delays"):
        lab.figures.append(f"warnings_of_delay={len(delays)}")
    return lab.require(all(map(lab.result, lab.roles)), "results are missing")


def check_losses(lab):
    """Check that the plain script has learned, and the nodes nearly as much."""
    first = lab.result("plain")["first_loss"]
    losses = {name: lab.result(name)["loss"] for name in lab.roles}
    lab.figures.append(f"loss={first:.2f}->" + "/".join(f"{loss:.3f}" for loss in losses.values()))
    gain = first - losses["plain"]
    lab.require(gain > 0.1 * first, "the plain script has not learned")
    bound = first - LEAST_GAIN * gain
    for name in lab.nodes:
        lab.require(losses[name] <= bound, f"the loss of {name} is above {bound:.3f}")


def check_steps(lab):
    """Check that the nodes have shared the job."""
    rounds = lab.result("a")["rounds"]
    lab.figures.append(f"rounds={rounds}")
    for figure in "steps", "seconds", "closing", "longest_step":
        lab.show(figure)
    lab.require(rounds >= LEAST_ROUNDS, f"the run has only {rounds} rounds")
    shares = [lab.result(name)["steps"] / lab.result("plain")["steps"] for name in lab.nodes]
    lab.require(min(shares) >= lab.situation.least_share, "a node has hardly trained")
    lab.require(sum(shares) <= MOST_STEPS, "the nodes have not shared the steps")


def check_weights(lab):
    """Check that the nodes, the export and ``gm.align`` have the same weights, bit for bit."""
    first = without_adapter_name(lab.weights(lab.nodes[0]))
    last = without_adapter_name(lab.weights(lab.nodes[-1]))
    path = gm.export(lab.mailbox, lab.folder / "export.safetensors")
    exported = without_adapter_name(read_floats(path))
    unknown = sorted(exported.keys() - first.keys())
    if not lab.require(not unknown, f"the export has other names, such as {unknown[:1]}"):
        return
    distances = {
        "each other's": distance(first, last),
        "the export's": distance(exported, first),
        "those of gm.align": max(lab.result(name)["from_align"] for name in lab.nodes),
    }
    for whose, value in distances.items():
        lab.require(value == 0, f"the nodes' weights are {value:.2g} away from {whose}")


def without_adapter_name(weights):
    """PEFT's models have the adapter's name in the names of their weights, and its files do not."""
    return {name.replace(".default.", "."): value for name, value in weights.items()}
