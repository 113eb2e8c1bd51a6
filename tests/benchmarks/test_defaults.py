"""The benchmark of the defaults, and its most important cells."""

import importlib
import itertools
from dataclasses import astuple, replace
from pathlib import Path
from statistics import fmean

import pytest
from tests.promises.interface import RELEASES


@pytest.fixture
def defaults(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return importlib.import_module("update_rule.defaults")


def test_the_cells_cover_each_pair_of_values(defaults):
    rows = [astuple(cell) for cell in defaults.GRID if cell.setup != "sgd"]
    for first, second in itertools.combinations(zip(*rows, strict=True), 2):
        assert set(zip(first, second, strict=True)) == set(itertools.product(first, second))


@pytest.mark.parametrize(("loss", "steps"), [(-10, 512), (-8.5, 128 * 2**0.5), (-12, 2048), (0, 0)])
def test_steps_are_interpolated_between_doublings(defaults, loss, steps):
    assert defaults.steps_for(loss, 512, lambda steps: -steps.bit_length()) == pytest.approx(steps)


def test_a_cell_may_fall_by_a_tenth(defaults):
    assert not defaults.has_fallen([3.6, 3.8], [3.8, 4.2])
    assert defaults.has_fallen([3.4, 3.6], [3.8, 4.2])


def test_the_gate_compares_with_the_last_release(defaults):
    last = RELEASES[-1]
    cases = (*defaults.CELLS, *defaults.FLEETS)
    assert defaults.last_release() == last
    assert all(f"{cell} seed=1" in defaults.cached(last) for cell in cases)


def test_where_longer_training_harms_a_cell_is_judged_by_its_closeness(defaults):
    cell = defaults.Cell("few", "new", "tuned", "short", 4, "fast")
    alone = defaults.loss_alone(cell)
    assert [defaults.score(cell, times * alone) for times in (0.9, 1.25)] == pytest.approx([1, 0.8])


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


def loss_of_nodes(defaults, cell, seed=1):
    script = cell.script(seed)
    return defaults.train_together(script, cell.nodes, is_slow=cell.link == "slow", options={})


@pytest.mark.full_size
def test_a_small_data_set_is_not_overfitted_more_than_on_one_machine(defaults):
    cell = defaults.Cell("few", "new", "tuned", "short", 4, "fast")
    assert loss_of_nodes(defaults, cell) < 1.02 * defaults.loss_alone(cell)


@pytest.mark.full_size
def test_a_gan_on_two_nodes_ends_about_as_close_to_its_data_as_on_one(defaults):
    cell = defaults.Cell("gan", "new", "tuned", "short", 2, "slow")
    losses = [loss_of_nodes(defaults, cell, seed) for seed in (1, 2, 3)]
    assert fmean(losses) < 1.25 * defaults.loss_alone(cell)


@pytest.mark.full_size
def test_fine_tuning_at_a_tuned_rate_beats_one_machine_with_a_third_of_the_steps(defaults):
    cell = defaults.Cell("adamw", "pretrained", "tuned", "long", 8, "slow")
    assert defaults.speedup(cell, loss_of_nodes(defaults, cell)) > 0.35 * 8


@pytest.mark.full_size
@pytest.mark.parametrize(
    ("cell", "least"),
    [
        (("few", "new", "tuned", "short", 4, "fast"), 0.98),
        (("gan", "new", "tuned", "short", 4, "fast"), 0.9),
        (("adamw", "pretrained", "tuned", "long", 8, "slow"), 2.6),
    ],
)
def test_the_recipes_suit_few_examples_a_gan_and_a_tuned_rate(defaults, cell, least):
    cell = defaults.Cell(*cell)
    is_slow = cell.link == "slow"
    loss = defaults.train_together(cell.script(1), cell.nodes, is_slow=is_slow, options={})
    assert defaults.score(cell, loss) > least
