"""Races four nodes against one machine, in a miniature of the fleet `home`. Linux, as root.

    python benchmarks/race.py --rivals PYTHON      three runs of each method, in 50 minutes
    python benchmarks/race.py --methods            run nothing: only the table and the picture
    python benchmarks/race.py --methods ddp --free --set rank=2 steps=300      try other settings

`home` has four nodes, 124 M float32 parameters, steps of 1 s, and links of 20 Mbit/s up and 100
down. Here a small transformer really trains. Its steps are paced by the clock, as on a GPU whose
host is idle, and the links are so slow that sending the model takes as many steps as in `home`.
docs/results.md says what is scaled, and what is not.

Every run decays its learning rate to zero, so only final losses can be compared. One machine makes
complete runs of several lengths. A method's speedup is the time that one machine needs for the
method's final loss, divided by the method's time from before joining until its last node is done.

GradientMail needs SeaweedFS, `weed`, on the path. `link.py --help` describes the Python for
--rivals; the race needs no hivemind.
"""

import argparse
import ast
import json
import sys
import tempfile
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from planning.fleets import FLEETS

from real_networks import race_report
from real_networks.case import evaluate, parameters_of, train
from real_networks.harness import exit_code_of, show_logs
from real_networks.methods import RIVALS
from real_networks.network import Network
from real_networks.node import Job
from real_networks.report import Result

HOME = FLEETS["home"]
STEP_SECONDS = 0.1
WIDTH = 128
DEPTH = 2
BATCH = 2
MARKS = 10
COPIES = 8
"""GradientMail's payloads are padded by this factor: see ``padding.py``."""
LENGTHS = (1500, 3000, 6000, 8000)
"""The steps of one machine's runs."""
SETUP = "4 nodes on home connections, in miniature"


@dataclass(frozen=True)
class Entry:
    """How a method takes part. benchmarks/trials.md has the settings that were tried."""

    steps: int = HOME.steps
    """The optimizer steps of each node."""
    rate: float = 1e-3
    accumulation: int = 1
    """The batches in an optimizer step. Each takes the time of a step."""
    link: float = 1.0
    """A factor on the bandwidth, so that a payload takes as many steps as it would in `home`."""
    options: dict[str, Any] = field(default_factory=dict)
    """The arguments of the method's function in ``methods.py``."""

    def changed(self, settings: dict[str, Any]) -> "Entry":
        """This entry with other values for some of its fields or options."""
        names = {own.name for own in fields(self)}
        own = {name: value for name, value in settings.items() if name in names}
        options = {name: value for name, value in settings.items() if name not in names}
        return replace(self, **own, options=self.options | options)


ENTRIES = {
    "gradientmail": Entry(
        link=COPIES, options={"stands_for": HOME.parameters, "copies": COPIES, "threads": 1}
    ),
    # On a GPU, torchft can send 8 bits instead of 32.
    "torchft": Entry(
        steps=2160,
        link=4,
        options={
            "period": 90,
            "fragments": 6,
            "overlap": 14,
            "outer_lr": 1.0,
            "outer_momentum": 0.6,
            "buckets": True,
        },
    ),
    # PowerSGD compresses GPT-2's wide matrices seven times as well, and a GPU can send 16 bits.
    "ddp": Entry(steps=1200, rate=2e-3, link=7 * 2, options={"rank": 2, "uncompressed_steps": 2}),
}


def run_case(method: str, entry: Entry, seed: int, args: argparse.Namespace) -> Result:
    """Train once. One machine is not paced, and is charged exactly the time of its steps."""
    is_alone = method == "alone"
    is_free = is_alone or args.free
    job = Job(
        method,
        rank=0,
        nodes=1 if is_alone else HOME.nodes,
        width=WIDTH,
        depth=DEPTH,
        steps=entry.steps,
        marks=1 if is_free else MARKS,
        pace=0.0 if is_free else entry.accumulation * STEP_SECONDS,
        batch=entry.accumulation * BATCH,
        rate=entry.rate,
        seed=seed,
        counts_joining=True,
        options=entry.options,
    )
    scale = entry.link * parameters_of(job) / HOME.parameters * HOME.step_seconds / STEP_SECONDS

    def shape(net: Network) -> None:
        if not is_free:
            net.shape(scale * HOME.up, scale * HOME.down, is_miniature=True)

    with tempfile.TemporaryDirectory() as name:
        train(job, Path(name), shape, rivals=args.rivals)
        if args.verbose:
            show_logs(Path(name))
        result = evaluate(job, Path(name), SETUP)
    return replace(result, seconds=[entry.steps * STEP_SECONDS]) if is_alone else result


def entries_of(method: str, settings: dict[str, Any]) -> list[Entry]:
    """The cases that a method runs with each seed."""
    if method != "alone":
        return [ENTRIES[method].changed(settings)]
    lengths = [settings["steps"]] if "steps" in settings else LENGTHS
    return [Entry(steps).changed(settings) for steps in lengths]


def setting(text: str) -> tuple[str, Any]:
    """Read ``NAME=VALUE``."""
    name, _, value = text.partition("=")
    try:
        return name, ast.literal_eval(value)
    except SyntaxError:
        raise ValueError(text) from None


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rivals", type=Path, metavar="PYTHON")
    parser.add_argument("--methods", nargs="*", choices=["alone", *ENTRIES])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], help="a run for each")
    parser.add_argument(
        "--set", type=setting, nargs="+", default=[], metavar="NAME=VALUE", help="only prints"
    )
    parser.add_argument("--free", action="store_true", help="no pace, no limits; only prints")
    parser.add_argument("--results", type=Path, default=Path("runs/race.jsonl"), help="appended to")
    parser.add_argument("--picture", type=Path, metavar="SVG", help="default: beside the results")
    parser.add_argument("--verbose", action="store_true", help="show the output of the nodes")
    args = parser.parse_args()
    if args.methods is None:
        args.methods = [name for name in ("alone", *ENTRIES) if args.rivals or name not in RIVALS]
    if not args.rivals and (missing := set(args.methods) & set(RIVALS)):
        parser.error(f"{min(missing)} needs --rivals PYTHON")
    return args


def race() -> int:
    """Run the methods in turn, print the table and draw the picture. Returns the exit code."""
    args = parse_options()
    is_trial = args.set or args.free
    args.results.parent.mkdir(parents=True, exist_ok=True)
    for seed in args.seeds:
        for method in args.methods:
            for entry in entries_of(method, dict(args.set)):
                result = run_case(method, entry, seed, args)
                figures = f"loss {result.losses[-1]:.3f} after {result.seconds[-1]:.0f} s"
                print(f"{method}, seed {seed}, {result.length}: {figures}", file=sys.stderr)
                if not is_trial:
                    with args.results.open("a", encoding="utf-8") as file:
                        print(json.dumps(asdict(result)), file=file)
    if not is_trial:
        results = race_report.read(args.results, repeats=len(args.seeds))
        print(race_report.table(results))
        picture = args.picture or args.results.with_suffix(".svg")
        picture.write_text(race_report.plot(results), "utf-8")
    return 0


def main() -> int:
    """Run the benchmark, and return its exit code."""
    return exit_code_of(race)
