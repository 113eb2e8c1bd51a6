"""Measures how much a node slows a training loop that keeps Python busy, as feeding a GPU does.

    uv run benchmarks/costs/busy_loop.py [--loops calls] [--roles closer] [--frameworks torch]

The node has default options and 32 M parameters. A step is a fixed amount of tiny tensor operations
(``calls``) or of pure Python. For a follower, ``gradientmail merge`` aggregates on the same
machine. The loop is timed in three settings, interleaved:

* with nothing else running;
* ``in_process``: in the node's process;
* ``elsewhere``: in another process, while the node does the same work but sleeps in place of steps.

The figures are the medians of the last two, relative to the first. Needs two idle cores.
"""

import argparse
import multiprocessing
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import product

import numpy as np
import torch
from measure import show

import gradientmail as gm

TINY = {"torch": torch.ones(8), "numpy": np.ones(8)}


def step(loop: str, framework: str) -> None:
    """About 0.1 s on a recent core."""
    if loop == "python":
        sum(i * i for i in range(1_500_000))
        return
    x = TINY[framework]
    for _ in range(60_000 if framework == "torch" else 200_000):
        x += 0.0


def timed(work: Callable[[], object], seconds: float, after: Callable[[], object] = bool) -> float:
    """The mean time of ``work``, which is repeated for so many seconds."""
    times = []
    ends = time.perf_counter() + seconds
    while (began := time.perf_counter()) < ends:
        work()
        times.append(time.perf_counter() - began)
        after()
    return statistics.fmean(times)


def one_case(args: argparse.Namespace, loop: str, role: str, framework: str) -> dict[str, object]:
    """A row of the table."""
    arrays = {f"w{n}": np.random.default_rng(n).random((1000, 1000), np.float32) for n in range(32)}
    tensors = torch.nn.ParameterList(map(torch.from_numpy, arrays.values()))
    work = partial(step, loop, framework)
    steps = []
    ratios = []

    def exchange() -> None:
        for array in arrays.values():
            array[0] += 0.01
        session.step(samples=1)
        steps.append(session.rounds_seen)

    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        other = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        if role == "follower":
            command = [sys.executable, "-m", "gradientmail", "merge", folder, "--threads", "1"]
            merger = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            stack.callback(merger.terminate)
        model = tensors if framework == "torch" else arrays
        events = []
        session = stack.enter_context(gm.Session(model, folder, callbacks=[events.append]))
        asleep = partial(time.sleep, other.submit(timed, work, 1.0).result())
        timed(asleep, 5.0, exchange)
        while role == "follower" and not any(isinstance(x, gm.events.HandedOver) for x in events):
            timed(asleep, 1.0, exchange)
        made = rounds = 0
        for _ in range(args.turns):
            beside = other.submit(timed, work, args.seconds)
            timed(asleep, args.seconds, exchange)
            elsewhere = beside.result()
            first = len(steps) - 1
            inside = timed(work, args.seconds, exchange)
            made = made + len(steps) - 1 - first
            rounds = rounds + steps[-1] - steps[first]
            time.sleep(2.0)  # the rounds in flight end
            alone = (
                timed(work, args.seconds / 2),
                other.submit(timed, work, args.seconds / 2).result(),
            )
            ratios.append((inside / alone[0], elsewhere / alone[1]))
        period = round(made * session.algorithm.fragments / max(rounds, 1))
    inside, elsewhere = (round(statistics.median(x), 2) for x in zip(*ratios, strict=True))
    row = {"loop": loop, "role": role, "framework": framework}
    return row | {"in_process": inside, "elsewhere": elsewhere, "period_steps": period}


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    cases = {"loops": ("calls", "python"), "roles": ("closer", "follower"), "frameworks": TINY}
    for name, choices in cases.items():
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=list(choices))
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=6.0, help="of each way, in each turn")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    rows = [one_case(args, *case) for case in product(args.loops, args.roles, args.frameworks)]
    show("busy loop", rows, as_json=args.json)


if __name__ == "__main__":
    main()
