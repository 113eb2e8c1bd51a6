"""Checks the simulation of fleets.py against real processes. Linux, as root, with `weed`.

    python benchmarks/real_fleet.py 20 100 300
    python benchmarks/real_fleet.py 20 100 500 --starts 0 20 40 360
    python benchmarks/real_fleet.py 100 100 40 --layers 1 --vocabulary 4000      a small trial

Four nodes with GPT-2's tensor shapes and default options sync through SeaweedFS, over links with
limited bandwidth. A step takes one second of wall time, and trains nothing. After joining, each
node makes SECONDS steps, minus those that the run had made when the node was started. Simulated
nodes always start together.

Periods (sync intervals) are medians. The times to join and to close are the longest of any node.
The nodes share this machine's cores: the last column says how many they kept busy in total,
excluding the store.
"""

import argparse
import contextlib
import json
import math
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from planning import fleets
from planning.simulation import Fleet, Simulation

from real_networks import harness, paced
from real_networks.methods import BUCKET
from real_networks.network import network

GOODPUT = 1448 / 1514
"""The share of a full TCP packet that is payload."""
ONE_XEON_THREAD = 2.3 * 3.6
"""By both factors of ``planning/scaling.py``, a simulated host is quicker than one such thread."""
HEAD = (
    "Mbit/s up / down",
    "period",
    "simulated",
    "planned",
    "cause",
    "join",
    "simulated",
    "close",
    "simulated",
    "busy cores",
)


def run_nodes(fleet: Fleet, args: argparse.Namespace) -> list[dict[str, Any]]:
    """Run the real processes, and return the figures of each."""
    with contextlib.ExitStack() as running:
        folder = Path(running.enter_context(tempfile.TemporaryDirectory()))
        net = running.enter_context(network(fleet.nodes))
        port = running.enter_context(harness.store(net))
        environment = harness.node_environment(folder, port)
        net.shape(args.up, args.down)
        url = f"s3://{BUCKET}/run"
        began = time.monotonic()
        for rank, start in enumerate(sorted(args.starts)):
            time.sleep(max(began + start - time.monotonic(), 0))
            job = paced.PacedJob(rank, url, args.layers, args.vocabulary, fleet.steps)
            command = [sys.executable, paced.__file__, json.dumps(asdict(job))]
            net.start(rank, command, environment, folder / f"node-{rank}.log")
        files = [folder / f"result-{rank}" for rank in range(fleet.nodes)]
        transfer_seconds = 32e-6 * fleet.parameters / min(args.up, args.down)
        harness.wait_for(
            files, net, 2 * args.seconds + 3 * transfer_seconds + harness.TIMEOUT_SECONDS
        )
        if args.verbose:
            harness.show_logs(folder)
        return [json.loads(file.read_bytes()) for file in files]


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("up", type=harness.positive, help="Mbit/s from each node")
    parser.add_argument("down", type=harness.positive, help="Mbit/s to each node")
    parser.add_argument("seconds", type=harness.positive, help="of training, after joining")
    parser.add_argument(
        "--starts", type=int, nargs=4, default=[0] * 4, metavar="SECOND", help="of each node"
    )
    slowdown = "of a node's arithmetic here, against a simulated host of eight cores"
    parser.add_argument("--slowdown", type=float, default=ONE_XEON_THREAD, help=slowdown)
    parser.add_argument("--layers", type=harness.positive, default=12)
    parser.add_argument("--vocabulary", type=harness.positive, default=50257)
    parser.add_argument("--verbose", action="store_true", help="show the output of the nodes")
    return parser.parse_args()


def compare() -> int:
    """Run the fleet and its simulation, and print their figures side by side."""
    args = parse_options()
    shapes = paced.gpt2_shapes(args.layers, args.vocabulary)
    parameters = sum(map(math.prod, shapes.values()))
    steps = round(args.seconds / paced.STEP_SECONDS)
    fleet = Fleet(
        len(args.starts),
        parameters,
        paced.STEP_SECONDS,
        GOODPUT * args.up,
        GOODPUT * args.down,
        steps,
        slowdown=args.slowdown,
    )
    nodes = run_nodes(fleet, args)
    for rank, node in enumerate(nodes):
        print(f"n{rank}: {json.dumps(node)}", file=sys.stderr)
    first = nodes[0]
    if "period" not in first:
        raise harness.CaseError(f"{args.seconds} s were too short for a whole period.")
    simulated = Simulation(fleet, fleets.options_of("", fleet), seed=0).run()
    cells = (
        f"{args.up} / {args.down}",
        f"{first['period']:.1f} s",
        f"{simulated['period s']:.1f} s",
        f"{first['planned']:.1f} s",
        first["cause"] or "none",
        f"{max(node['join'] for node in nodes):.0f} s",
        f"{simulated['join s']:.0f} s",
        f"{max(node['close'] for node in nodes):.0f} s",
        f"{simulated['close s']:.0f} s",
        f"{sum(node['cores'] for node in nodes):.1f}",
    )
    print(f"| {' | '.join(HEAD)} |")
    print("|---" * len(HEAD) + "|")
    print(f"| {' | '.join(cells)} |")
    return 0


def main() -> int:
    """Run the benchmark, and return its exit code."""
    return harness.exit_code_of(compare)
