"""Times how much sooner two real nodes reach their loss than the plain script does.

    uv run --group trainers --group frameworks benchmarks/stopwatch.py
    uv run --group trainers benchmarks/stopwatch.py --jobs "epochs small" "long|lora"

It needs a quiet machine. Each process has one core, and its time runs from before joining until
after closing. The plain script runs on both cores at once, for 0.7 and 1.5 times the job's steps.
Its time to the nodes' loss is interpolated between those. The S3 server, SeaweedFS (`weed` on the
path), shares the nodes' cores, and its time counts as their waiting.
"""

import argparse
import asyncio
import json
import math
import multiprocessing
import os
import re
import socket
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import NamedTuple
from urllib.parse import urlsplit

from real_networks.harness import CREDENTIALS, OUR_PATH, servers
from tests.mailbox.relay import Direction, relay

import gradientmail as gm
from end_to_end.scripts import SCRIPTS
from end_to_end.task import HELD_BACK, LONG, LORA, SIZES, Size

BUCKET = "stopwatch"
LENGTHS = (0.7, 1.5)
"""The plain script's runs, as multiples of the job's steps."""
STORES = ("folder", "s3", "far-s3")
ROUND_TRIP = 0.05
"""The seconds that ``far-s3`` adds to each request."""
HEADER = """\
| job | store | plain | two nodes | in steps | at equal loss | uncorrected | loss (plain) | rounds \
| training | background | waiting |
|---|---|---|---|---|---|---|---|---|---|---|---|"""


class Job(NamedTuple):
    """A script, and the stores in which two nodes run it."""

    interface: str
    size: Size
    stores: Sequence[str] = ("folder", "s3")


class Result(NamedTuple):
    """What one process has measured. The last four are seconds."""

    loss: float
    gflops: float
    wall: float
    training: float
    background: float
    waiting: float


def jobs_of(sizes: dict[str, Size]) -> dict[str, Job]:
    """Return all jobs, by their names."""
    short = {
        f"{interface} {name}": Job(interface, size)
        for interface in SCRIPTS
        for name, size in sizes.items()
        if interface != "lora"
    }
    return short | {
        "epochs long": Job("epochs", LONG, ["folder"]),
        "lora": Job("lora", LORA, ["far-s3"]),
    }


def pair(interface: str, sizes: Sequence[Size], mailbox: str) -> list[Result]:
    """Run the script on both cores, as two nodes if there is a ``mailbox``."""
    launcher = []
    if mailbox and interface == "run":
        launcher = [sys.executable, "-m", "gradientmail", "run", mailbox, "--"]
    job = {"interface": interface, "mailbox": "" if launcher else mailbox, "is_plain": not mailbox}
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        processes = []
        for core, size in enumerate(sizes):
            argument = json.dumps(job | {"core": core, "size": size})
            command = [*launcher, sys.executable, "-m", "end_to_end.scripts", argument]
            log = stack.enter_context((folder / f"{core}.log").open("w"))
            process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
            processes.append(process)
        results = []
        for core, process in enumerate(processes):
            if process.wait(timeout=3000):
                sys.exit(f"{interface} has failed:\n{(folder / f'{core}.log').read_text()[-3000:]}")
            results.append(Result(**json.loads((folder / f"result-{core}.json").read_text())))
        return results


def between(short: float, long: float, share: float) -> float:
    """Interpolate geometrically."""
    return short * (long / short) ** share


def cells(plain: Sequence[Result], nodes: Sequence[Result]) -> list[str]:
    """Return a row's figures. Speedups are corrected for the host's speed, unless noted."""
    short, long = plain
    own_length = math.log(1 / LENGTHS[0], LENGTHS[1] / LENGTHS[0])
    equal_loss = (short.loss - nodes[0].loss) / (short.loss - long.loss)
    together = max(one.wall for one in nodes)
    gflops = fmean(one.gflops for one in nodes)

    def speedup(share: float) -> float:
        work = between(short.wall * short.gflops, long.wall * long.gflops, share)
        return work / (together * gflops)

    return [
        f"{between(short.wall, long.wall, own_length):.0f} s",
        f"{together:.1f} s",
        f"{speedup(own_length):.2f}",
        f"{speedup(equal_loss):.2f}",
        f"{between(short.wall, long.wall, equal_loss) / together:.2f}",
        f"{nodes[0].loss:.3f} ({short.loss:.3f}, {long.loss:.3f})",
    ]


def split(nodes: Sequence[Result]) -> list[str]:
    """Return the seconds of each node's training, background work and waiting."""
    parts = ("training", "background", "waiting")
    return [", ".join(f"{getattr(one, part):.1f}" for one in nodes) for part in parts]


def rounds_in(mailbox: str) -> int:
    """Return the number of rounds that the run has committed."""
    return len(asyncio.run(gm.open_mailbox(mailbox).list("rounds/")))


def serve_s3(folder: Path, stack: ExitStack) -> dict[str, str]:
    """Start the server, and a relay that delays its requests. Return their endpoints."""
    endpoint = stack.enter_context(servers.seaweedfs(folder))
    servers.make_bucket(endpoint, BUCKET)
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    link = Direction(math.inf, ROUND_TRIP / 2)
    arguments = (listener, urlsplit(endpoint).port, link)
    process = multiprocessing.get_context("spawn").Process(target=relay, args=arguments)
    process.start()
    stack.callback(process.kill)
    return {"s3": endpoint, "far-s3": f"http://127.0.0.1:{listener.getsockname()[1]}"}


def main() -> None:
    """Print the table, row by row."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", nargs="+", default=[""], metavar="PATTERN")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES)
    parser.add_argument("--held-back", action="store_true", help="the jobs of the manual's table")
    parser.add_argument("--against", metavar="SRC", help="also run another version's src folder")
    options = parser.parse_args()

    os.environ.update(CREDENTIALS, OMP_NUM_THREADS="1")
    paths = {"": OUR_PATH}
    if options.against:
        paths[", against"] = f"{Path(options.against).absolute()}:{OUR_PATH}"
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        endpoints = {} if options.stores == ["folder"] else serve_s3(Path(folder, "server"), stack)
        print(HEADER)
        for name, job in jobs_of(HELD_BACK if options.held_back else SIZES).items():
            stores = [store for store in job.stores if store in options.stores]
            if not stores or not re.search("|".join(options.jobs), name):
                continue
            os.environ["PYTHONPATH"] = OUR_PATH
            lengths = [2 * round(job.size.steps * length / 2) for length in LENGTHS]
            plain = pair(job.interface, [job.size._replace(steps=each) for each in lengths], "")
            for store, (label, path) in product(stores, paths.items()):
                os.environ.update(PYTHONPATH=path, AWS_ENDPOINT_URL=endpoints.get(store, ""))
                root = f"s3://{BUCKET}" if store in endpoints else folder
                mailbox = f"{root}/{uuid.uuid4().hex}"
                nodes = pair(job.interface, [job.size, job.size], mailbox)
                figures = [*cells(plain, nodes), str(rounds_in(mailbox)), *split(nodes)]
                print("|", " | ".join([name, store + label, *figures]), "|", flush=True)
