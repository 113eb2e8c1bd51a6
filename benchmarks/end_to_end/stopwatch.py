"""Times two real nodes beside the plain script, through each interface. It needs a quiet machine.

Each process has one core. The plain script runs on both cores at once, so that it meets the same
neighbours. The time runs from before joining until after closing. The S3 server, SeaweedFS (`weed`
on the path), shares the nodes' cores, and its time counts as their waiting.

    uv run --group trainers --group frameworks benchmarks/stopwatch.py
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

from real_networks.harness import CREDENTIALS, OUR_PATH, servers

from end_to_end.scripts import SCRIPTS
from end_to_end.task import HELD_BACK, SIZES, Size

BUCKET = "stopwatch"
HEADER = """\
| interface | model | store | plain | two nodes | speedup | at equal host speed | reported \
| loss (plain) | training | background | waiting |
|---|---|---|---|---|---|---|---|---|---|---|---|"""


def pair(interface: str, size: Size, mailbox: str, *, numba: bool) -> list[dict[str, Any]]:
    """Run the script on both cores, as two nodes if there is a ``mailbox``. Return the results."""
    launcher = []
    if mailbox and interface == "run":
        launcher = [sys.executable, "-m", "gradientmail", "run", mailbox, "--"]
    job = {"interface": interface, "size": size, "mailbox": "" if launcher else mailbox}
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        processes = []
        for core in (0, 1):
            argument = json.dumps(job | {"core": core, "numba": numba})
            command = [*launcher, sys.executable, "-m", "end_to_end.scripts", argument]
            log = stack.enter_context((folder / f"{core}.log").open("w"))
            process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
            processes.append(process)
        results = []
        for core, process in enumerate(processes):
            status = process.wait(timeout=900)
            output = (folder / f"{core}.log").read_text()
            if status:
                sys.exit(f"{interface} has failed:\n{output[-3000:]}")
            reported = re.findall(r"speedup in steps ([\d.]+)", output)
            result = json.loads((folder / f"result-{core}.json").read_text())
            results.append(result | {"reported": reported[-1] if reported else ""})
        return results


def cells(plain: list[dict[str, Any]], nodes: list[dict[str, Any]]) -> list[str]:
    """Return a row's figures. The last three are the seconds of each node."""
    alone = fmean(one["wall"] for one in plain)
    together = max(one["wall"] for one in nodes)
    drift = fmean(one["gflops"] for one in plain) / fmean(one["gflops"] for one in nodes)
    parts = ("training", "background", "waiting")
    return [
        f"{alone:.1f} s",
        f"{together:.1f} s",
        f"{alone / together:.2f}",
        f"{alone / together * drift:.2f}",
        nodes[0]["reported"],
        f"{nodes[0]['loss']:.3f} ({plain[0]['loss']:.3f})",
        *(", ".join(f"{one[part]:.1f}" for one in nodes) for part in parts),
    ]


def main() -> None:
    """Print the table, row by row."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--interfaces", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--models", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--stores", nargs="+", choices=("folder", "s3"), default=["folder", "s3"])
    parser.add_argument("--held-back", action="store_true", help="the jobs of the manual's table")
    parser.add_argument("--no-numba", action="store_true", help="as if numba were not installed")
    parser.add_argument("--length", type=float, default=1.0, help="a factor for the jobs' steps")
    options = parser.parse_args()

    os.environ.update(CREDENTIALS, OMP_NUM_THREADS="1")
    os.environ.setdefault("PYTHONPATH", OUR_PATH)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        roots = {"folder": folder, "s3": f"s3://{BUCKET}"}
        if "s3" in options.stores:
            endpoint = stack.enter_context(servers.seaweedfs(Path(folder, "server")))
            servers.make_bucket(endpoint, BUCKET)
            os.environ["AWS_ENDPOINT_URL"] = endpoint
        print(HEADER)
        for interface, model in product(options.interfaces, options.models):
            size = (HELD_BACK if options.held_back else SIZES)[model]
            size = size._replace(steps=2 * round(size.steps * options.length / 2))
            plain = pair(interface, size, "", numba=True)
            for store in options.stores:
                mailbox = f"{roots[store]}/{interface}-{model}"
                nodes = pair(interface, size, mailbox, numba=not options.no_numba)
                row = [interface, model, store, *cells(plain, nodes)]
                print("|", " | ".join(row), "|", flush=True)
