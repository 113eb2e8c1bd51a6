"""Measures cost and quality on one GPU of 80 GiB or more, with 16 cores. A CPU runs tiny sizes.

    uv run --group trainers benchmarks/on_gpu.py
    uv run benchmarks/on_gpu.py cost 124M 1B:default,numpy --seconds 40 --results cost.json
    uv run --group trainers benchmarks/on_gpu.py quality 5M 30M --baselines baselines.json

Without a part, it measures the cost at 124 M and 1 B parameters, and then the quality. It needs
Linux and no download. The cost uses only the public API, so PYTHONPATH can select another release.
Its mailbox is in the temporary folder, which TMPDIR selects.
"""

import argparse
import json
import sys
import time
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import torch

import gradientmail as gm
from gpu import cost, quality
from gpu.outcome import Outcome


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(module.__doc__ for module in (cost, quality)),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("part", nargs="?", choices=["cost", "quality"])
    parser.add_argument("jobs", nargs="*", metavar="SIZE", help="for cost also SIZE:VARIANT,...")
    parser.add_argument("--seconds", type=float, help="for cost: how long the nodes train")
    parser.add_argument(
        "--baselines", type=Path, metavar="FILE", help="for quality: keeps the baselines' losses"
    )
    parser.add_argument("--results", type=Path, metavar="FILE", help="write all records as JSON")
    return parser


def measurements(options: argparse.Namespace, device: str) -> Iterator[Outcome]:
    """Return the outcomes, each measured when it is read. Raises ``ValueError`` for a bad job."""
    parts = []
    if options.part != "quality":
        parts.append(cost.measure(cost.parse(options.jobs, device), device, options.seconds))
    if options.part != "cost":
        parts.append(
            quality.measure(quality.parse(options.jobs, device), device, options.baselines)
        )
    return chain(*parts)


def main() -> None:
    """Print each outcome as it comes. Exit with 1 if a measurement has failed."""
    began = time.monotonic()
    parser = make_parser()
    options = parser.parse_intermixed_args()
    device = "cuda" if torch.cuda.is_available() else "cpu"
    try:
        outcomes = measurements(options, device)
    except ValueError as error:
        parser.error(str(error))

    setting = {
        "device": torch.cuda.get_device_name() if device == "cuda" else "a CPU",
        "torch": torch.__version__,
        "library": str(Path(gm.__file__).parent),
    }
    print("{device}; PyTorch {torch}; the library in {library}".format_map(setting), flush=True)
    records = []
    for outcome in outcomes:
        print(f"[{time.monotonic() - began:3.0f} s] {outcome}", flush=True)
        records.append(outcome.as_json())
        if options.results:
            options.results.write_text(json.dumps(setting | {"outcomes": records}))
    sys.exit(1 if any(record["failure"] for record in records) else 0)
