"""Measures the default settings: how much sooner nodes that share a script reach its loss.

    uv run benchmarks/defaults.py                          all cells, in about 25 minutes
    uv run benchmarks/defaults.py --cells "new.*8 fast" --seeds 0
    uv run benchmarks/defaults.py --set rate_factor=1      with options of DiLoCo.auto
    uv run benchmarks/defaults.py --record 0.9.0           keep the losses, for --against

The library runs in virtual time, and adjusts real PyTorch optimizers. A step takes a second, and
merging takes no time. The sync interval is 3 or 4 steps on a fast link, and about 30 on a slow one.

A cell names the recipe, the initial weights, the learning rate, the length, the nodes and the link.
The recipes adamw, muon and sgd train a transformer, and mlp and conv train a classifier with SGD.

The speedup is the steps that one machine needs for the same validation loss at the script's
learning rate, divided by a node's steps. It is interpolated between runs whose lengths double.
Data parallelism has no communication cost, and gets the better of two learning rates.

The exit status is 1 if the mean is below that of the recorded version, or if a cell has fallen by
more than its spread between seeds. Tune on seed 0, and confirm on the default seeds.
The baselines are cached in defaults_baselines.json; delete that file if a script changes.
"""

import argparse
import ast
import json
import logging
import math
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import torch
from cells.scripts import DIVERGED, Script, train_alone
from cells.sharing import train_together
from cells.table import CELLS, Cell

CACHE = Path(__file__).with_name("defaults_baselines.json")
FEWEST_STEPS = 25
"""A loss that one machine beats in this many steps counts as no speedup."""


def cached(section: str) -> dict[str, float]:
    """Return the losses in one section of the cache."""
    return json.loads(CACHE.read_text()).get(section, {}) if CACHE.exists() else {}


def keep(section: str, key: str, loss: float) -> None:
    """Add a loss to the cache."""
    sections = json.loads(CACHE.read_text()) if CACHE.exists() else {}
    sections.setdefault(section, {})[key] = loss
    CACHE.write_text(json.dumps(sections, indent=1, sort_keys=True) + "\n")


def baseline(script: Script, machines: int = 1, factor: float = 1.0) -> float:
    """Return the loss of the script without the library."""
    key = f"{script} machines={machines} factor={factor:.3g}"
    if key not in cached("baselines"):
        keep("baselines", key, train_alone(script, machines, factor).loss())
    return cached("baselines")[key]


def steps_for(loss: float, steps: int, loss_after: Callable[[int], float]) -> float:
    """Return the length of a run that ends at ``loss``. Beyond twice ``steps``, extrapolate."""
    longer = 2 * steps if loss < loss_after(steps) else steps
    while loss > loss_after(longer // 2):
        longer //= 2
        if longer <= FEWEST_STEPS:
            return 0.0
    gain_of_doubling = loss_after(longer // 2) - loss_after(longer)
    return longer * 2 ** ((loss_after(longer) - loss) / gain_of_doubling)


def speedup(cell: Cell, loss: float) -> float:
    """Return the speedup of this cell's nodes, if they end at ``loss``."""
    if loss >= DIVERGED:
        return 0.0
    script = cell.script()
    steps = steps_for(loss, script.steps, lambda steps: baseline(replace(script, steps=steps)))
    return cell.nodes * steps / script.steps


def data_parallel(cell: Cell) -> float:
    """Return the speedup at the better of the usual rate scaling and its square root."""
    usual = math.sqrt(cell.nodes) if cell.recipe in ("adamw", "muon") else cell.nodes
    losses = (baseline(cell.script(), cell.nodes, factor) for factor in (usual, math.sqrt(usual)))
    return speedup(cell, min(losses))


def has_fallen(now: Sequence[float], before: Sequence[float]) -> bool:
    """Whether the mean speedup has fallen by more than the larger spread between seeds."""
    spread = max(max(now) - min(now), max(before) - min(before))
    return fmean(now) < fmean(before) - spread


def _option(text: str) -> tuple[str, object]:
    name, _, value = text.partition("=")
    return name, ast.literal_eval(value)


def _shown(speedups: Sequence[float]) -> str:
    return f"{fmean(speedups):.1f} ± {(max(speedups) - min(speedups)) / 2:.1f}"


def main() -> int:
    """Print a row for each cell, and the means."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cells", default="", metavar="PATTERN", help="only cells that match")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--set", type=_option, nargs="+", default=[], metavar="NAME=VALUE")
    parser.add_argument("--against", default="0.8.0", metavar="VERSION", help="a recorded version")
    parser.add_argument("--record", metavar="VERSION", help="keeps losses, and reuses kept ones")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    logging.getLogger("gradientmail").setLevel(logging.ERROR)

    def measure(cell: Cell, seed: int) -> float:
        key = f"{cell} seed={seed}"
        loss = cached(args.record).get(key) if args.record else None
        if loss is None:
            is_slow = cell.link == "slow"
            options = dict(args.set)
            loss = train_together(cell.script(seed), cell.nodes, is_slow=is_slow, options=options)
        if args.record:
            keep(args.record, key, loss)
        return loss

    print(f"| cell | loss (one machine) | speedup | {args.against} | data parallel | |")
    print("|---" * 6 + "|")
    shares = []
    fallen = 0
    for cell in (cell for cell in CELLS if re.search(args.cells, str(cell))):
        losses = [measure(cell, seed) for seed in args.seeds]
        now = [speedup(cell, loss) for loss in losses]
        recorded = cached(args.against).items()
        before = [speedup(cell, loss) for key, loss in recorded if key.startswith(f"{cell} ")]
        ideal = data_parallel(cell)
        is_worse = has_fallen(now, before)
        fallen += is_worse
        shares.append([one / cell.nodes for one in (fmean(now), fmean(before), ideal)])
        columns = (
            f"{cell} | {fmean(losses):.3f} ({baseline(cell.script()):.3f})",
            f"{_shown(now)} | {_shown(before)} | {ideal:.1f} | {'fell' if is_worse else ''}",
        )
        print(f"| {' | '.join(columns)} |", flush=True)
    means = [fmean(column) for column in zip(*shares, strict=True)]
    print(f"| mean speedup per node | | {' | '.join(f'{mean:.2f}' for mean in means)} | |")
    return int(fallen > 0 or means[0] < means[1])


if __name__ == "__main__":
    sys.exit(main())
