"""Simulates a fleet's speedup: how much sooner it reaches its validation loss than one machine.

    uv run benchmarks/fleets.py                  all fleets, with default options
    uv run benchmarks/fleets.py home rented --options "" "sync_every=32" "DiLoCo(100, 8)"
    uv run benchmarks/fleets.py --fleet 4 124e6 1 20 100 2000 --json
    uv run benchmarks/fleets.py home --task adamw --seed 0 1
    uv run benchmarks/fleets.py home --ssh       in one node's folder, rather than in a bucket

The library runs in virtual time, and really trains a small model: a network of 28,000 parameters,
or a transformer of 0.8 M with AdamW or Muon, which takes some minutes per run, and half an hour
more until its baselines are cached. Transfers and host computation are scaled to take as long as
they would for the fleet's model, on 8 cores. Four threads are assumed to be 3.6 times as fast as
one; two were measured, at 1.9 to 2.1 times.

The speedup is the time that one machine needs to reach the fleet's final loss, divided by the time
from joining until the last node closes. With the small network, that machine gets the best of three
learning rates, and the fleet the middle one. With the transformer, all use the same learning rate.
The data-parallel baseline has no communication cost.

With --ssh, the host has the same bandwidth as any other node, and its link carries the payloads of
all nodes. Its own node accesses the folder at 1 GB/s. The other nodes' requests take 180 ms,
compared with 60 ms in a bucket. Neither ssh's window nor its encryption is simulated.
"""

import os

os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"

import argparse
import asyncio
import json
import math
import re
import sys
from dataclasses import replace
from functools import partial
from itertools import product
from statistics import fmean

import gradientmail as gm
from gradientmail.algorithm.auto import JobKind, for_size
from planning.alone import TASKS
from planning.simulation import Fleet, Simulation

RENTED = Fleet(8, 1e9, 1, 500, 500, 2000)
CROWD = Fleet(32, 124e6, 1, 200, 200, 1000)
ADAPTERS = Fleet(4, 20e6, 4, 500, 500, 1000)
FLEETS = {
    "two-homes": Fleet(2, 350e6, 1, 20, 100, 4000),
    "home": Fleet(4, 124e6, 1, 20, 100, 2000),
    "rented": RENTED,
    "crowd": CROWD,
    "adapters": ADAPTERS,
    "cluster": Fleet(8, 124e6, 2, 10_000, 10_000, 2000),
    "rented-long": replace(RENTED, steps=8000),
    "unequal": Fleet(6, 124e6, 1, 100, 200, 2000, links=(1, 5, 0.2), speeds=(1, 0.5)),
    "one-slow": replace(ADAPTERS, nodes=2, over_ssh=True, speeds=(1, 1 / 3)),
    "preempted": Fleet(8, 350e6, 1, 500, 500, 2000, preempted_every=2000),
    "rented-merge": replace(RENTED, has_merger=True),
    "crowd-merge": replace(CROWD, has_merger=True),
    **{f"ssh-adapters-{n}": replace(ADAPTERS, nodes=n, over_ssh=True) for n in (2, 4, 8)},
    **{f"ssh-rented-{n}": replace(RENTED, nodes=n, over_ssh=True) for n in (2, 4, 8)},
}


def options_of(text: str, fleet: Fleet) -> gm.DiLoCo:
    """The options that a run of the fleet's size gets, if its creator passes these."""
    given = eval(text if text.startswith("DiLoCo") else f"DiLoCo.auto({text})", dict(vars(gm)))
    job = None
    if given.automatic is not None:  # as for a loop whose session has the optimizer and the length
        job = JobKind(optimizer="ordinary", total_samples=fleet.total_samples)
    return for_size(given, job, nbytes=4 * fleet.parameters, tensors=200)


def show_event(pattern: str | None, event: gm.events.Event) -> None:
    """Print an event with its virtual time, if the name of its class matches."""
    if pattern and re.search(pattern, type(event).__name__):
        print(f"{asyncio.get_running_loop().time():8.1f} {event}", file=sys.stderr)


def positive(text: str) -> float:
    """A finite number above 0."""
    if not 0 < float(text) < math.inf:
        raise ValueError(text)
    return float(text)


def main() -> None:
    """Print a row for each fleet and each set of options."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(FLEETS))
    fields = ("NODES", "PARAMETERS", "STEP_SECONDS", "UP", "DOWN", "STEPS")
    parser.add_argument("--fleet", type=positive, nargs=6, metavar=fields, help="links in Mbit/s")
    parser.add_argument("--merger", action="store_true", help="--fleet has `gradientmail merge`")
    parser.add_argument("--ssh", action="store_true", help="one node's folder, not a bucket")
    parser.add_argument(
        "--options", nargs="+", default=[""], help="Python: keywords of DiLoCo.auto, or DiLoCo(...)"
    )
    parser.add_argument("--task", choices=TASKS, default="small", help="what really trains")
    parser.add_argument("--seed", type=int, nargs="+", default=[0], help="figures are their means")
    parser.add_argument("--events", metavar="PATTERN", help="print the events of such classes")
    parser.add_argument("--json", action="store_true", help="print an object for each row")
    args = parser.parse_args()
    if unknown := set(args.names) - FLEETS.keys():
        parser.error(f"there is no fleet {min(unknown)!r}; choose from {', '.join(FLEETS)}")
    fleets = {name: FLEETS[name] for name in args.names}
    if args.fleet:
        nodes, *others, steps = args.fleet
        fleets["given"] = Fleet(math.ceil(nodes), *others, math.ceil(steps), has_merger=args.merger)
    fleets = fleets or FLEETS
    if args.ssh:
        fleets = {name: replace(fleet, over_ssh=True) for name, fleet in fleets.items()}
    if any(fleet.over_ssh and fleet.has_merger for fleet in fleets.values()):
        parser.error("a merger is simulated only beside a bucket")
    listen = partial(show_event, args.events)
    for row, ((name, fleet), text) in enumerate(product(fleets.items(), args.options)):
        case = replace(fleet, task=args.task)
        runs = [Simulation(case, options_of(text, case), seed, listen).run() for seed in args.seed]
        figures = {key: fmean(run[key] for run in runs) for key in runs[0]}
        if args.json:
            print(json.dumps({"fleet": name, "options": text, **figures}), flush=True)
            continue
        if not row:
            print(f"| fleet | options | {' | '.join(figures)} |\n{'|---' * (2 + len(figures))}|")
        cells = (f"{x:,.{3 if key == 'loss' else 2 * (x < 10)}f}" for key, x in figures.items())
        print(f"| {name} | {text or 'none'} | {' | '.join(cells)} |", flush=True)
