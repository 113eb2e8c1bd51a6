"""Compares real training over slow links, as validation loss over wall time. Linux, as root.

    python benchmarks/link.py --rivals PYTHON    five methods, three runs each, in 45 minutes
    python benchmarks/link.py --methods ddp      rerun one, and keep the others' results
    python benchmarks/link.py --methods          run nothing: only the table and the picture
    python benchmarks/link.py --short            a tiny model, to see that everything works
    python benchmarks/link.py --traffic          the sync interval at 20 Mbit/s up, 100 down

Every node has a network namespace, a link with limited bandwidth but no added latency and, if there
are enough cores, one of its own. Each method's background work shares those cores, and so does
GradientMail's S3 server (SeaweedFS: `weed` on the path). For "one machine", all nodes train without
communicating, so that the same number of cores is busy. A host's speed drifts, so the methods are
interleaved, and the table has the median and the range of each method's newest --repeats runs.

All methods train the transformer of examples/byte_lm.py for the same number of steps per node, with
that example's peak learning rate and its batch size on each node. methods.py has their
settings; GradientMail has the README's loop and no options. The clock starts when all nodes have
joined, and includes closing. The loss is that of the first node's local model, saved during
training and evaluated afterwards. The learning rate decays to 0 over the steps, since at a constant
rate mere averaging would look like progress. So a method reaches one machine's final loss before
its own learning rate has fully decayed.

By default steps run at full speed, so all background work slows the training. With --pace 0.2 they
use about half a core, which models a GPU whose host has spare time for syncing. With --width 512
--depth 2 --mbit 100, the model is large enough for 4-bit deltas and slices; --steps 240
then takes as long as the default.

--rivals names the Python of an environment with the same Python and torch versions, with the
dependencies of GradientMail, safetensors, torchft-nightly==2026.10.26 (or torchft==0.2.0),
opentelemetry-sdk==1.39.1 and hivemind==1.1.12. torchft cannot be imported with opentelemetry-sdk
1.46, nor hivemind with PyTorch 2.16, so for hivemind that environment needs 2.15.
"""

import argparse
import contextlib
import json
import os
import statistics
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path

from real_networks import traffic as link_traffic
from real_networks.case import evaluate, parameters_of, train
from real_networks.harness import (
    TIMEOUT_SECONDS,
    CaseError,
    exit_code_of,
    node_environment,
    positive,
    show_logs,
    store,
    wait_for,
)
from real_networks.methods import BUCKET, METHODS, RIVALS
from real_networks.network import Network, network
from real_networks.node import Job
from real_networks.report import Result, plot, read, table

JOINING_MBIT = 10_000
"""With ``--traffic``, the links are this quick until all nodes have joined."""


def run_case(method: str, args: argparse.Namespace) -> Result:
    """Train with one method, with a core for each node."""
    job = Job(method, 0, args.nodes, args.width, args.depth, args.steps, args.marks, args.pace)
    mbit = f"{args.mbit} / {args.down}" if args.down else args.mbit
    size = f"{parameters_of(job) / 1e6:.2g} M parameters"
    if args.pace:
        size += f", steps of {args.pace:g} s"
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        train(
            job,
            folder,
            lambda net: net.shape(args.mbit, args.down or args.mbit),
            rivals=args.rivals,
            cores=sorted(os.sched_getaffinity(0)),
        )
        if args.verbose:
            show_logs(folder)
        setup = f"{args.nodes} nodes over {mbit} Mbit/s, a transformer of {size}"
        return evaluate(job, folder, setup)


def run(args: argparse.Namespace) -> int:
    """Run the methods in turn, and append each result. Returns the number of failed cases."""
    failed = 0
    for method in args.methods * args.repeats:
        began = time.monotonic()
        try:
            result = run_case(method, args)
        except CaseError as error:
            print(f"{method} failed: {error}", file=sys.stderr)
            failed += 1
            continue
        with args.results.open("a", encoding="utf-8") as file:
            print(json.dumps(asdict(result)), file=file)
        print(
            f"{method} took {time.monotonic() - began:.0f} s: loss {result.losses[-1]:.3f}, "
            f"a forward pass {result.forward_ms:.1f} ms, models {result.distance:.1%} apart",
            file=sys.stderr,
        )
    return failed


def measure_traffic(net: Network, port: int, method: str, args: argparse.Namespace) -> str:
    """The table's row for one method: the time of a period, and the busiest node's bits in it."""
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as running:
        folder = Path(name)
        ranks = range(net.nodes)
        url = f"s3://{BUCKET}/{folder.name}"
        commands = {}
        for rank in ranks:
            job = json.dumps(asdict(link_traffic.Traffic(method, rank, args.parameters, url)))
            commands[rank] = [link_traffic.__file__, job]
        if method.endswith("merge"):
            commands["merge"] = ["-m", "gradientmail", "merge", url]
        net.shape(JOINING_MBIT, JOINING_MBIT)
        for place, command in commands.items():
            running.callback(net.stop, place)
            log = folder / f"node-{place}.log"
            net.start(place, [sys.executable, *command], node_environment(folder, port), log)
        wait_for([folder / f"ready-{rank}" for rank in ranks], net, TIMEOUT_SECONDS)
        net.shape(args.mbit, args.down)
        (folder / "go").touch()
        files = [folder / f"result-{rank}" for rank in ranks]
        wait_for(files, net, TIMEOUT_SECONDS + 200e-6 * args.parameters / args.mbit)
        if args.verbose:
            show_logs(folder)
        results = [json.loads(file.read_bytes()) for file in files]
    seconds, sent, received = zip(*results, strict=True)
    up = 8 * max(sent) / args.parameters
    down = 8 * max(received) / args.parameters
    case = f"| {method} | {net.nodes} | {args.mbit} / {args.down} "
    return f"{case}| {statistics.mean(seconds):.1f} s | {up:.1f} | {down:.1f} |"


def run_traffic(args: argparse.Namespace) -> None:
    """Print a row for every case, as it ends."""
    print("| commits | nodes | Mbit/s up / down | period | most bits up | most bits down |")
    print("|---" * 6 + "|")
    with network(args.nodes) as net, store(net) as port:
        for method in link_traffic.METHODS:
            print(measure_traffic(net, port, method, args), flush=True)


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--short", action="store_true", help="other defaults, for a quick check")
    parser.add_argument("--methods", nargs="*", choices=METHODS)
    parser.add_argument("--repeats", type=positive, default=3, help="of each method (default: 3)")
    parser.add_argument("--nodes", type=int, choices=range(2, 9), default=2)
    parser.add_argument("--mbit", type=positive, default=20)
    parser.add_argument("--down", type=positive, help="Mbit/s to each node (default: as --mbit)")
    parser.add_argument("--traffic", action="store_true", help="steps paced by the clock")
    parser.add_argument("--parameters", type=positive, default=60_000_000, help="with --traffic")
    parser.add_argument("--steps", type=positive, default=800, help="of each node (default: 800)")
    parser.add_argument("--pace", type=float, default=0.0, help="the least seconds of a step")
    parser.add_argument("--marks", type=positive, default=10, help="evaluations in a case")
    parser.add_argument("--width", type=int, choices=(32, 64, 128, 256, 512, 1024), default=128)
    parser.add_argument("--depth", type=positive, default=4)
    parser.add_argument("--rivals", type=Path, metavar="PYTHON")
    parser.add_argument("--results", type=Path, default=Path("runs/link.jsonl"), help="appended to")
    parser.add_argument("--picture", type=Path, metavar="SVG", help="default: beside the results")
    parser.add_argument("--verbose", action="store_true", help="show the output of the nodes")
    if parser.parse_args().short:
        parser.set_defaults(repeats=1, steps=100, marks=2, width=32, depth=1)
        parser.set_defaults(results=Path("runs/link-short.jsonl"))
    if parser.parse_args().traffic:
        parser.set_defaults(nodes=4, down=100)
    args = parser.parse_args()
    if args.methods is None:
        args.methods = ["alone", "gradientmail", "ddp"]
        if args.rivals:
            args.methods += RIVALS
    for method in args.methods:
        if method in RIVALS and not args.rivals:
            parser.error(f"{method} needs --rivals PYTHON")
    return args


def compare() -> int:
    """Run the methods, print the table and draw the picture. Returns the exit code."""
    args = parse_options()
    if args.traffic:
        run_traffic(args)
        return 0
    args.results.parent.mkdir(parents=True, exist_ok=True)
    failed = run(args)
    runs = read(args.results, args.repeats)
    print(table(runs))
    picture = args.picture or args.results.with_suffix(".svg")
    picture.write_text(plot(runs), "utf-8")
    return 1 if failed else 0


def main() -> int:
    """Run the benchmark, and return its exit code."""
    return exit_code_of(compare)
