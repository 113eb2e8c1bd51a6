"""Measures the default settings: how much sooner nodes that share a script reach its loss.

    uv run benchmarks/defaults.py                          all cells, in about half an hour
    uv run benchmarks/defaults.py --cells "new.*8 fast" --seeds 0
    uv run benchmarks/defaults.py --set rate_factor=1      with options of DiLoCo.auto
    uv run benchmarks/defaults.py --record 1.2.3           keep the losses of a release

The library runs in virtual time, and adjusts real PyTorch optimizers. A step takes a second, and
merging takes no time. The sync interval is 3 or 4 steps on a fast link, and 18 to 36 on a slow one.

A cell names the setup, the initial weights, the learning rate, the length, the nodes and the link.
The setups adamw, muon, lion and sgd train a transformer, and mlp and conv train a classifier with
SGD. With Adam, denoiser restores pictures, policy learns by policy gradient, ppo balances a
pole, gan trains two adversaries, and few trains a classifier on a small data set for 37 epochs.
recommender trains sparse embeddings, and unscaled is adamw with an optimizer that the library
cannot adjust, as in a loop that counts its own steps.

The speedup is the steps that one machine needs for the same validation loss at the script's
learning rate, divided by a node's steps. It is interpolated between runs whose lengths double.
Data parallelism has no communication cost, and gets the better of two learning rates. Longer
training does not reliably improve gan, ppo and few. Their score is one machine's loss over the
nodes', up to 1.

Two fleets of fleets.py follow the cells, since the cells' links and merges are idealized. Their
speedups vary by about 6 % between seeds. The cache has these speedups in place of losses.

The exit status is 1 if the grid's mean is below that of the newest recorded release, or if a cell
or a fleet has fallen a tenth below it. Tune on seed 0, and confirm on the default seeds.
The baselines are cached in defaults_baselines.json; delete that file if a script changes.
"""

import argparse
import ast
import json
import logging
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import torch
from planning.fleets import options_of
from planning.simulation import Fleet, Simulation

from update_rule.cells.scripts import DIVERGED, SETUPS, Script, train_alone
from update_rule.cells.sharing import train_together
from update_rule.cells.table import CELLS, GRID, Cell

CACHE = Path(__file__).with_name("defaults_baselines.json")
FEWEST_STEPS = 25
"""A loss that one machine beats in this many steps counts as no speedup."""
TOLERANCE = 0.1
"""A cell may fall by this fraction."""
FLEETS = {
    "fleet of 3 at home": Fleet(3, 60e6, 0.5, 40, 200, 3000),
    "fleet of 16 with 3 B": Fleet(16, 3e9, 6, 1000, 1000, 1000),
}
ALONE_SEEDS = range(6)
"""Without a speedup, one machine's loss is the mean of these seeds, since a GAN's varies widely."""


def cached(section: str) -> dict[str, float]:
    """Return the losses in one section of the cache."""
    return json.loads(CACHE.read_text()).get(section, {}) if CACHE.exists() else {}


def last_release(but: str | None = None) -> str:
    """Return the newest version whose losses are in the cache, other than ``but``."""
    versions = json.loads(CACHE.read_text()).keys() - {"baselines", but}
    return max(versions, key=lambda version: [int(number) for number in version.split(".")])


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


def loss_alone(cell: Cell) -> float:
    """Return the loss that this cell's nodes are compared with."""
    seeds = [0] if SETUPS[cell.setup].improves else ALONE_SEEDS
    return fmean(baseline(cell.script(seed)) for seed in seeds)


def score(cell: Cell, loss: float) -> float:
    """Return the speedup or, if longer training harms, how close ``loss`` is to one machine's."""
    if SETUPS[cell.setup].improves:
        return speedup(cell, loss)
    return min(loss_alone(cell) / loss, 1.0)


def data_parallel(cell: Cell) -> float:
    """Return the score at the better of the usual rate scaling and its square root."""
    usual = cell.nodes if cell.setup in ("sgd", "mlp", "conv") else math.sqrt(cell.nodes)
    losses = (baseline(cell.script(), cell.nodes, factor) for factor in (usual, math.sqrt(usual)))
    return score(cell, min(losses))


def has_fallen(now: Sequence[float], before: Sequence[float]) -> bool:
    """Whether the mean score has fallen by more than the ``TOLERANCE``."""
    return fmean(now) < (1 - TOLERANCE) * fmean(before)


def _simulate(case: Cell | str, seed: int, options: dict[str, object]) -> float:
    """Return a cell's loss, or the speedup of the fleet of this name."""
    if isinstance(case, Cell):
        is_slow = case.link == "slow"
        return train_together(case.script(seed), case.nodes, is_slow=is_slow, options=options)
    fleet = FLEETS[case]
    algorithm = options_of(f"**{options}", fleet)
    return Simulation(fleet, algorithm, seed, lambda _: None).run()["speedup"]


def _option(text: str) -> tuple[str, object]:
    name, _, value = text.partition("=")
    return name, ast.literal_eval(value)


def _shown(scores: Sequence[float]) -> str:
    return f"{fmean(scores):.2f} ± {(max(scores) - min(scores)) / 2:.2f}"


def _print_means(name: str, shares: Sequence[Sequence[float]]) -> None:
    if shares:
        means = " | ".join(f"{fmean(column):.3f}" for column in zip(*shares, strict=True))
        print(f"| speedup per node, {name} | | {means} | |")


def main() -> int:
    """Print a row for each cell, and the means."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cells", default="", metavar="PATTERN", help="only cells that match")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--set", type=_option, nargs="+", default=[], metavar="NAME=VALUE")
    parser.add_argument("--against", metavar="VERSION", help="default: the last release")
    parser.add_argument("--record", metavar="VERSION", help="keeps losses, and reuses kept ones")
    args = parser.parse_args()
    args.against = args.against or last_release(but=args.record)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    logging.getLogger("gradientmail").setLevel(logging.ERROR)

    options = dict(args.set)

    def measured(case: Cell | str) -> list[float]:
        """Return, for each seed, a cell's loss or a fleet's speedup."""
        found = []
        for seed in args.seeds:
            key = f"{case} seed={seed}"
            value = cached(args.record).get(key) if args.record else None
            if value is None:
                value = _simulate(case, seed, options)
            if args.record:
                keep(args.record, key, value)
            found.append(value)
        return found

    def recorded(case: Cell | str) -> list[float]:
        return [value for key, value in cached(args.against).items() if key.startswith(f"{case} ")]

    print(f"| cell | loss (one machine) | speedup | {args.against} | data parallel | |")
    print("|---" * 6 + "|")
    shares: dict[Cell, list[float]] = {}
    fallen = 0
    for cell in (cell for cell in CELLS if re.search(args.cells, str(cell))):
        losses = measured(cell)
        now = [score(cell, loss) for loss in losses]
        before = [score(cell, loss) for loss in recorded(cell)]
        ideal = data_parallel(cell)
        is_worse = has_fallen(now, before)
        fallen += is_worse
        if cell in GRID:
            shares[cell] = [one / cell.nodes for one in (fmean(now), fmean(before), ideal)]
        columns = (
            f"{cell} | {fmean(losses):.3f} ({loss_alone(cell):.3f})",
            f"{_shown(now)} | {_shown(before)} | {ideal:.2f} | {'fell' if is_worse else ''}",
        )
        print(f"| {' | '.join(columns)} |", flush=True)
    for name in (name for name in FLEETS if re.search(args.cells, name)):
        now = measured(name)
        before = recorded(name)
        is_worse = has_fallen(now, before)
        fallen += is_worse
        print(f"| {name} | | {_shown(now)} | {_shown(before)} | | {'fell' if is_worse else ''} |")
    _print_means("slow cells of the grid", [shares[cell] for cell in shares if cell.link == "slow"])
    _print_means("all of the grid", list(shares.values()))
    gained = sum(now - before for now, before, _ in shares.values())
    return int(fallen > 0 or gained < 0)
