"""Turns off each rule of the recipes in turn, in a cell of ``defaults.py`` that needs it.

    uv run benchmarks/ablations.py                     all rules, in about five minutes
    uv run benchmarks/ablations.py --rules damping

It prints the cell's score with and without the rule. ``decisions.md`` has the table, and names the
tests that defend the other rules.
"""

import argparse
import functools
import logging
import re
from collections.abc import Callable
from dataclasses import replace
from statistics import geometric_mean
from typing import NamedTuple
from unittest.mock import patch

import torch

import gradientmail as gm
from gradientmail.algorithm.merging import summing
from gradientmail.features.recipes import fine_tuning, gain, pretraining
from gradientmail.features.recipes.fine_tuning import FineTuning
from gradientmail.features.recipes.pretraining import Pretraining
from gradientmail.session.loop import rates
from update_rule.cells.sharing import train_together
from update_rule.cells.table import Cell
from update_rule.defaults import score


class Ablation(NamedTuple):
    """A rule, the cell that defends it, and the attribute whose ``value`` turns it off."""

    rule: str
    cell: str
    owner: object
    name: str
    value: object


def _always(value: object) -> Callable[..., object]:
    return lambda *_, **__: value


def _warmed_up(method: Callable[..., object]) -> Callable[..., object]:
    """Let a recipe's method see every round as one after the warmup."""
    return lambda recipe, round_, *others: method(recipe, replace(round_, commits=999), *others)


USUAL = "mlp new usual long 4 slow"
CROWD = "adamw new usual long 16 slow"
TUNED = "adamw new tuned short 4 fast"
SGD = "mlp new tuned long 8 fast"
SHORT = "adamw new tuned short 8 slow"
NOISY = "denoiser new tuned long 8 slow"
GAN = "gan new tuned short 2 fast"
LION = "lion pretrained tuned short 8 slow"
HEAD = "mlp pretrained usual short 4 slow"
GENTLE = "adamw pretrained usual short 4 fast"
MANY = "adamw pretrained usual short 8 fast"
BOLD = "adamw pretrained tuned long 8 slow"

PRETRAINING = (
    Ablation("the gain", USUAL, gain, "GROWTH", 1.0),
    Ablation("the gain raises the nodes' rate", CROWD, Pretraining, "rate_factor", _always(1.0)),
    Ablation("that rate follows the median gain", NOISY, pretraining, "median", geometric_mean),
    Ablation("a clear agreement counts twice", CROWD, gain, "CLEAR", 1.0),
    Ablation(
        "the limit on repeated data", "few new tuned short 4 fast", pretraining, "FRESH_PASSES", 99
    ),
    Ablation("a shorter inner momentum", TUNED, Pretraining, "momentum_power", _always(1)),
    Ablation("`Spectral`, rather than `Rda`", TUNED, Pretraining, "merge", _always(gm.Rda())),
    Ablation("the outer momentum", TUNED, Pretraining, "momentum", _always(0.0)),
    Ablation("β warms up", TUNED, Pretraining, "momentum", _warmed_up(Pretraining.momentum)),
    Ablation("η starts at 1", SHORT, Pretraining, "outer_lr", _warmed_up(Pretraining.outer_lr)),
    Ablation("η falls to 0.7", SGD, Pretraining, "_usual_lr", _always(1.0)),
    Ablation("the momentum cap", SGD, pretraining, "MOMENTUM_CAP", 99.0),
    Ablation("the damping", SGD, pretraining, "DAMPING", 0.0),
    Ablation("a GAN has no outer momentum", GAN, rates, "ADVERSARIAL_MOMENTUM", -1.0),
    Ablation("late steps are kept", USUAL, pretraining, "KEPT", 0.0),
)
FINE_TUNING = (
    Ablation("a shorter inner momentum", MANY, FineTuning, "momentum_power", _always(1)),
    Ablation("the nodes' factor", GENTLE, FineTuning, "rate_factor", _always(1.0)),
    Ablation("β supplies the rest of the sum", GENTLE, summing, "LARGEST_MOMENTUM", 0.0),
    Ablation("all late steps are kept", GENTLE, FineTuning, "carry", _always(0.5)),
    Ablation("the sum shrinks with the gain", LION, fine_tuning, "SUM_POWER", 0),
    Ablation("the first commits change no gain", HEAD, fine_tuning, "MEASURED_FROM", 0),
    Ablation("backing off", BOLD, fine_tuning, "SUMS_FROM", 0.0),
    Ablation("backing off halves the factor", BOLD, fine_tuning, "BACKED_OFF_FACTOR", 1.0),
    Ablation("backing off uses `Spectral`", BOLD, fine_tuning, "Spectral", gm.Sum),
    Ablation("backing off limits β", BOLD, fine_tuning, "BACKED_OFF_MOMENTUM", 2.0),
)


def measure(name: str, seed: int) -> float:
    """Return the score of the cell with this name."""
    setup, start, rate, length, nodes, link = name.split()
    cell = Cell(setup, start, rate, length, int(nodes), link)
    loss = train_together(cell.script(seed), cell.nodes, is_slow=link == "slow", options={})
    return score(cell, loss)


def main() -> None:
    """Print a row for each rule."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rules", default="", metavar="PATTERN", help="only rules that match")
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    logging.getLogger("gradientmail").setLevel(logging.ERROR)
    with_all_rules = functools.cache(measure)

    print("| rule | cell | with it | without |")
    print("|---" * 4 + "|")
    for rule, cell, owner, name, value in PRETRAINING + FINE_TUNING:
        if re.search(args.rules, rule):
            usual = with_all_rules(cell, args.seed)
            with patch.object(owner, name, value):
                without = measure(cell, args.seed)
            print(f"| {rule} | {cell} | {usual:.2f} | {without:.2f} |", flush=True)
