"""Training over slow links: steps a second and held-out loss against wall time. Linux, as root.

    python benchmarks/link.py --short                  a tiny model, to see that everything works
    python benchmarks/link.py                          2 and 4 nodes at 20, 100 and 1000 Mbit/s
    python benchmarks/link.py --report link.svg        run nothing: the table and the plot
    python benchmarks/link.py --traffic                the period that 20 Mbit/s up, 100 down allow

Every node has a network namespace, a shaped link and, if there are enough, a core of its own. An S3
server (SeaweedFS) runs in another namespace. The clock starts when all nodes have joined. The loss
is that of the first node's own model, saved on the way and evaluated afterwards.

A shared machine's speed drifts. To compare methods, name them several times in turn, and read the
shares of a core too: training loop, Session.step, the node's other threads, and the store.

The loss of DDP at a step does not depend on the link. So one run with --steps over a quick link
gives its curve, which the plot draws at the pace measured over the slow one.

Other libraries run in environments of their own, which need torch and numpy too:
--rivals has torchft==0.2.0, opentelemetry-sdk==1.39.1, hivemind==1.1.12 and safetensors;
--published has gradientmail[s3]==0.0.1.
"""

import argparse
import contextlib
import itertools
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Generator, Sequence
from dataclasses import asdict
from pathlib import Path

import torch
from links import traffic as link_traffic
from links.network import DEVICE, HUB, Network, NoNetworkError, network
from links.node import BUCKET, METHODS, ByteModel, Job, draw, source_text
from links.report import Result, plot, read, table

ROOT = Path(__file__).resolve().parents[1]
OUR_PATH = f"{ROOT}/src:{ROOT}/benchmarks"
sys.path.insert(0, str(ROOT))
from tests.mailbox.s3 import servers  # noqa: E402

ENVIRONMENTS = {"torchft": "rivals", "hivemind": "rivals", "published": "published"}
"""The methods that need another Python, and the option that names it."""
CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": servers.KEY,
    "AWS_SECRET_ACCESS_KEY": servers.SECRET,
    "AWS_DEFAULT_REGION": servers.REGION,
    "AWS_EC2_METADATA_DISABLED": "true",
}
HELD_OUT = 256
"""Windows of held-out text in an evaluation."""
PATIENCE_SECONDS = 300.0
"""How long a case may take beyond its training."""
LONGEST_STEP_SECONDS = 30.0
"""The time allowed for each of ``--steps``."""
JOINING_MBIT = 10_000
"""With ``--traffic``, the links are this quick until all nodes have joined."""
NO_NETWORK = 77
"""The exit code where namespaces cannot be made."""

MAKE_BUCKET = """
import pathlib, sys, time
from botocore.exceptions import BotoCoreError, ClientError
from tests.mailbox.s3 import servers
while True:
    try:
        servers.client(sys.argv[1]).put_object(Bucket=sys.argv[2], Key="first", Body=b"write")
        break
    except (BotoCoreError, ClientError) as error:
        print(error, flush=True)
        time.sleep(0.2)
pathlib.Path("bucket").touch()
time.sleep(60)
"""
"""Runs in a node's namespace. The first write makes the bucket and its volumes."""


class CaseError(Exception):
    """A process ended too early, or never finished."""


def wait_for(files: Sequence[Path], net: Network, seconds: float) -> None:
    """Wait until the files exist. Raises ``CaseError`` with the ends of the logs beside them."""
    deadline = time.monotonic() + seconds
    while not all(file.exists() for file in files):
        ended = [place for place, process in net.started.items() if process.poll() is not None]
        if ended or time.monotonic() > deadline:
            reason = f"process {ended[0]} ended" if ended else f"no result in {seconds:g} s"
            logs = sorted(files[0].parent.glob("*.log"))
            ends = [f"{log.name}: {log.read_text('utf-8', 'replace')[-2000:]}" for log in logs]
            raise CaseError("\n".join([reason, *ends]))
        time.sleep(0.2)


@contextlib.contextmanager
def store(net: Network) -> Generator[int]:
    """Run SeaweedFS in the hub; its S3 port, once it has the bucket."""
    ports = servers.seaweedfs_ports()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        options = {
            **ports,
            "dir": folder,
            "ip": HUB,
            "master.telemetry": "false",
            "master.volumeSizeLimitMB": 512,
            "volume.max": 60,
        }
        server = [servers.weed(), "-logtostderr", "server", "-s3"]
        server += [f"-{option}={value}" for option, value in options.items()]
        client = [sys.executable, "-c", MAKE_BUCKET, f"http://{HUB}:{ports['s3.port']}", BUCKET]
        try:
            net.start("hub", server, CREDENTIALS, folder / "store.log")
            net.start(0, client, CREDENTIALS | {"PYTHONPATH": str(ROOT)}, folder / "bucket.log")
            wait_for([folder / "bucket"], net, PATIENCE_SECONDS)
            net.stop(0)
            yield ports["s3.port"]
        finally:
            net.stop("hub")
            for port in ports.values():
                for socket_file in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    socket_file.unlink(missing_ok=True)


def measure(net: Network, port: int, method: str, mbit: int, args: argparse.Namespace) -> Result:
    """Train with one method over links of one speed."""
    net.shape(mbit, args.down or mbit)
    python = getattr(args, ENVIRONMENTS[method]) if method in ENVIRONMENTS else sys.executable
    environment = CREDENTIALS | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": DEVICE}
    environment["PYTHONPATH"] = str(ROOT / "benchmarks")
    if method != "published":
        environment["PYTHONPATH"] = OUR_PATH
    unit, length = ("steps", args.steps) if args.steps else ("seconds", args.seconds)
    marks = [length * (mark + 1) / args.marks for mark in range(args.marks)]
    longest = length * (LONGEST_STEP_SECONDS if args.steps else 1) + PATIENCE_SECONDS
    cores, pid = sorted(os.sched_getaffinity(0)), net.started["hub"].pid
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as running:
        folder = Path(name)
        for rank in range(net.nodes):
            job = Job(method, rank, net.nodes, args.width, args.depth, port, pid, unit, marks)
            command = ["taskset", "-c", str(cores[rank % len(cores)]), str(Path(python).absolute())]
            command += [str(ROOT / "benchmarks/links/node.py"), json.dumps(asdict(job))]
            running.callback(net.stop, rank)
            net.start(rank, command, environment | {"TMPDIR": name}, folder / f"node-{rank}.log")
        files = [folder / f"result-{rank}" for rank in range(net.nodes)]
        wait_for(files, net, longest)
        running.close()
        if args.verbose:
            for log in sorted(folder.glob("*.log")):
                print(log.read_text("utf-8", "replace"), end="", file=sys.stderr)
        nodes = [json.loads(file.read_bytes()) for file in files]
        model, first = ByteModel(args.width, args.depth), nodes[0]["marks"]
        losses = held_out_losses(model, [folder / f"{mark['steps']}.pt" for mark in first])
    ends = [node["marks"][-1] for node in nodes]
    seconds = sum(end["seconds"] for end in ends)
    return Result(
        method=method,
        nodes=net.nodes,
        mbit=mbit,
        parameters=sum(parameter.numel() for parameter in model.parameters()),
        timed=not args.steps,
        steps_per_second=round(sum(end["steps"] for end in ends) / seconds, 4),
        used_mbit=round(sum(node["bytes"] for node in nodes) * 8e-6 / seconds / 2, 3),
        join_seconds=round(statistics.mean(node["join"] for node in nodes), 1),
        seconds=[mark["seconds"] for mark in first],
        steps=[mark["steps"] for mark in first],
        losses=losses,
        cpu={
            name: round(sum(node["cpu"][name] for node in nodes) / seconds, 4)
            for name in nodes[0]["cpu"]
        },
    )


@torch.no_grad()
def held_out_losses(model: ByteModel, saved: Sequence[Path]) -> list[float]:
    """Bits per byte of each saved model, on text that no node has read."""
    batches = draw(source_text(None), HELD_OUT, torch.Generator().manual_seed(0)).split(16)
    losses = []
    for file in saved:
        model.load_state_dict(torch.load(file))
        losses.append(round(statistics.mean(model(batch).item() for batch in batches), 4))
    return losses


def run(args: argparse.Namespace) -> int:
    """Run every case and append its result. Returns the number of cases that failed."""
    cases = [(method, mbit) for mbit in args.mbit for method in args.methods]
    failed = 0
    for nodes in args.nodes:
        with network(nodes) as net, store(net) as port:
            for method, mbit in cases:
                print(f"{method}, {nodes} nodes, {mbit} Mbit/s", file=sys.stderr)
                try:
                    result = measure(net, port, method, mbit, args)
                except CaseError as error:
                    print(f"{method} failed: {error}", file=sys.stderr)
                    failed += 1
                    continue
                with args.results.open("a", encoding="utf-8") as file:
                    print(json.dumps(asdict(result)), file=file)
    return failed


def measure_traffic(
    net: Network, port: int, method: str, mbit: int, args: argparse.Namespace
) -> str:
    """The table's row for one method: the time of a period, and the busiest node's bits in it."""
    environment = CREDENTIALS | {"OMP_NUM_THREADS": "1", "PYTHONPATH": OUR_PATH}
    environment["AWS_ENDPOINT_URL"] = f"http://{HUB}:{port}"
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as running:
        folder, ranks = Path(name), range(net.nodes)
        url, commands = f"s3://{BUCKET}/{folder.name}", {}
        for rank in ranks:
            job = json.dumps(asdict(link_traffic.Traffic(method, rank, args.parameters, url)))
            commands[rank] = [link_traffic.__file__, job]
        if method.endswith("merge"):
            commands["merge"] = ["-m", "gradientmail", "merge", url]
        net.shape(JOINING_MBIT, JOINING_MBIT)
        for place, command in commands.items():
            running.callback(net.stop, place)
            log = folder / f"node-{place}.log"
            net.start(place, [sys.executable, *command], environment | {"TMPDIR": name}, log)
        wait_for([folder / f"ready-{rank}" for rank in ranks], net, PATIENCE_SECONDS)
        net.shape(mbit, args.down or mbit)
        (folder / "go").touch()
        files = [folder / f"result-{rank}" for rank in ranks]
        wait_for(files, net, PATIENCE_SECONDS + 200e-6 * args.parameters / mbit)
        if args.verbose:
            for log in sorted(folder.glob("*.log")):
                print(log.read_text("utf-8", "replace"), end="", file=sys.stderr)
        seconds, *traffic = zip(*(json.loads(file.read_bytes()) for file in files), strict=True)
    up, down = (8 * max(one) / args.parameters for one in traffic)
    case = f"| {method} | {net.nodes} | {mbit} / {args.down or mbit} "
    return f"{case}| {statistics.mean(seconds):.1f} s | {up:.1f} | {down:.1f} |"


def run_traffic(args: argparse.Namespace) -> None:
    """Print a row for every case, as it ends."""
    print("| commits | nodes | Mbit/s up / down | period | most bits up | most bits down |")
    print("|---" * 6 + "|")
    for nodes in args.nodes:
        with network(nodes) as net, store(net) as port:
            for mbit, method in itertools.product(args.mbit, link_traffic.METHODS):
                print(measure_traffic(net, port, method, mbit, args), flush=True)


def positive(text: str) -> int:
    """A whole number over 0."""
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--short", action="store_true", help="other defaults, for a quick check")
    parser.add_argument("--methods", nargs="+", choices=METHODS, help="default: all that can run")
    parser.add_argument("--nodes", nargs="+", type=int, choices=range(2, 9), default=[2, 4])
    parser.add_argument("--mbit", nargs="+", type=positive, default=[20, 100, 1000])
    parser.add_argument("--down", type=positive, help="Mbit/s to each node (default: as --mbit)")
    parser.add_argument("--traffic", action="store_true", help="steps paced by the clock")
    parser.add_argument("--parameters", type=positive, default=60_000_000, help="with --traffic")
    parser.add_argument("--seconds", type=positive, default=360, help="of a case (default: 360)")
    parser.add_argument("--steps", type=positive, help="the length of a case, instead of seconds")
    parser.add_argument("--marks", type=positive, default=12, help="evaluations in a case")
    parser.add_argument("--width", type=int, choices=(32, 64, 128, 256, 512, 1024), default=256)
    parser.add_argument("--depth", type=positive, default=4)
    parser.add_argument("--rivals", metavar="PYTHON")
    parser.add_argument("--published", metavar="PYTHON")
    parser.add_argument("--results", type=Path, default=Path("runs/link.jsonl"), help="appended to")
    parser.add_argument("--report", type=Path, metavar="SVG", help="run nothing, draw this plot")
    parser.add_argument("--verbose", action="store_true", help="show the output of the nodes")
    if parser.parse_args().short:
        parser.set_defaults(methods=["alone", "gradientmail", "ddp"], nodes=[2], mbit=[20])
        parser.set_defaults(seconds=4, marks=2, width=32, depth=1)
        parser.set_defaults(results=Path("runs/link-short.jsonl"))
    if parser.parse_args().traffic:
        parser.set_defaults(mbit=[20], down=100)
    elif down := parser.parse_args().down:
        parser.set_defaults(results=Path(f"runs/link-down-{down}.jsonl"))
    args = parser.parse_args()
    missing = {method for method, option in ENVIRONMENTS.items() if not getattr(args, option)}
    args.methods = args.methods or [method for method in METHODS if method not in missing]
    for method in missing.intersection(args.methods):
        parser.error(f"{method} needs --{ENVIRONMENTS[method]} PYTHON")
    return args


def main() -> int:
    """Run or draw, then print the table."""
    args, failed = parse_options(), 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the namespaces are removed
    try:
        if args.traffic:
            run_traffic(args)
            return 0
        if args.report:
            args.report.write_text(plot(read(args.results)), "utf-8")
        else:
            args.results.parent.mkdir(parents=True, exist_ok=True)
            failed = run(args)
    except NoNetworkError as error:
        print(f"This benchmark needs Linux, root and network namespaces. {error}", file=sys.stderr)
        return NO_NETWORK
    except (CaseError, ValueError) as error:
        print(error, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    print(table(read(args.results)))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
