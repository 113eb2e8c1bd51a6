"""The benchmark of the defaults, and its most important cells."""

import importlib
import itertools
from dataclasses import astuple, replace
from pathlib import Path

import pytest


@pytest.fixture
def defaults(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return importlib.import_module("defaults")


def test_the_cells_cover_each_pair_of_values(defaults):
    rows = [astuple(cell) for cell in defaults.CELLS if cell.recipe != "sgd"]
    for first, second in itertools.combinations(zip(*rows, strict=True), 2):
        assert set(zip(first, second, strict=True)) == set(itertools.product(first, second))


@pytest.mark.parametrize(("loss", "steps"), [(-10, 512), (-8.5, 128 * 2**0.5), (-12, 2048), (0, 0)])
def test_steps_are_interpolated_between_doublings(defaults, loss, steps):
    assert defaults.steps_for(loss, 512, lambda steps: -steps.bit_length()) == pytest.approx(steps)


def test_a_cell_may_fall_by_its_spread(defaults):
    assert not defaults.has_fallen([3.7, 3.9], [3.8, 4.2])
    assert defaults.has_fallen([3.4, 3.6], [3.8, 4.2])


@pytest.mark.full_size
@pytest.mark.parametrize(
    ("cell", "share"),
    [
        (("adamw", "new", "usual", "short", 4), 1),
        (("adamw", "new", "tuned", "short", 4), 3 / 4),
        (("sgd", "pretrained", "tuned", "short", 8), 1 / 4),
    ],
)
def test_nodes_beat_one_machine_that_makes_this_share_of_the_steps(defaults, cell, share):
    cell = defaults.Cell(*cell, "fast")
    script = cell.script()
    alone = defaults.train_alone(replace(script, steps=int(share * script.steps))).loss()
    assert defaults.train_together(script, cell.nodes, is_slow=False, options={}) < alone
