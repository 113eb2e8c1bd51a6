"""The formulas that change the outer rate, the momentum and the carry, and those of the guard."""

from types import SimpleNamespace

import numpy as np
import pytest

from gradientmail import DiLoCo
from gradientmail.algorithm.resolved import read_options
from gradientmail.arithmetic.stored import Stored
from gradientmail.backend import NumpyBackend
from gradientmail.features.clipping import formulas as guard
from gradientmail.features.clipping.formulas import Move
from gradientmail.features.recipes.base import (
    Choice,
    LateSteps,
    Measured,
    Norms,
    RecentRounds,
    Round,
)
from gradientmail.features.recipes.run import recipe_of

NEW = DiLoCo(momentum_warmup=60)
MEASURED = DiLoCo.auto(rate_factor="measured")
DELTA = SimpleNamespace(steps=4, tokens=32, rate_factor=1.0)


def stored(options):
    return recipe_of(read_options(options.to_json()).options)


def after(commits, learners=4):
    return Round(commits, [DELTA] * learners, Choice())


def momentum(options, commits, *, old=0.0, deltas=1.0, learners=4):
    return stored(options).momentum(after(commits, learners), lambda: Norms(old, deltas))


def test_the_default_rate_falls_from_one_and_any_other_holds():
    found = [stored(NEW).outer_lr(after(commits)) for commits in (0, 10, 20, 500)]
    assert found == pytest.approx([1, 0.85, 0.7, 0.7])
    assert stored(DiLoCo(outer_lr=0.5, momentum_warmup=60)).outer_lr(after(0)) == 0.5


@pytest.mark.parametrize(
    ("commits", "learners", "is_short", "share"),
    [
        (0, 2, True, 1.0),
        (10, 2, False, 0.75),
        (20, 2, False, 0.5),
        (20, 2, True, 0.0),
        (0, 8, False, 0.5),
    ],
)
def test_the_carried_share_follows_its_formula(commits, learners, is_short, share):
    assert stored(NEW).carry(after(commits), LateSteps(0.15, learners, is_short)) == share


@pytest.mark.parametrize(
    ("options", "betas"), [(DiLoCo(), [0, 0.15, 0.9, 0.9]), (DiLoCo.auto(), [0, 0.6, 0.9, 0.9])]
)
def test_the_momentum_of_an_automatic_run_comes_sooner(options, betas):
    assert [momentum(options, commits) for commits in (0, 10, 60, 999)] == pytest.approx(betas)


def test_the_momentum_counts_with_a_length_that_follows_the_deltas():
    assert momentum(NEW, 60, old=1.5) == 0.9
    assert momentum(NEW, 60, old=16.0) == pytest.approx(0.09)
    assert momentum(NEW, 60, old=0.0, deltas=0.0, learners=0) == 0.9


@pytest.mark.parametrize(
    ("own", "other", "learners", "gain"), [(1, 2, 4, 1), (2, 1, 4, 2**0.5), (2, 2, 1, 1)]
)
def test_a_fragments_gain_may_fall_behind_the_others_but_not_run_ahead(own, other, learners, gain):
    fragments = [Measured(own), Measured(other)]
    history = RecentRounds(is_alone=False, is_ending=False, own=fragments[0], fragments=fragments)
    assert stored(MEASURED).choose(history, [DELTA] * learners).gain == pytest.approx(gain)


def move(length, local_step=1000, steps=100, batch=8):
    return length if isinstance(length, Move) else Move(length, steps, steps * batch, local_step)


def long(norms, reference=1.0):
    moves = {str(index): move(norm) for index, norm in enumerate(norms)}
    return guard.long_deltas(moves, reference and move(reference))


@pytest.mark.parametrize(
    "norms",
    [
        [1, 1.2, 2.9],
        [50, 60, 40],  # all have changed together
        [1, 0.001],  # one goes on as before
        [1, 1, move(10, steps=1000)],
        [1, 1, move(5, batch=2)],
    ],
)
def test_the_guard_leaves_healthy_rounds_alone(norms):
    assert long(norms) == {}


def test_the_guard_finds_the_long_deltas():
    assert long([1, 1, 1, 5, 9]) == {"3": 5, "4": 9}
    assert long([1, 100]) == long([1, 100], None) == {"1": 100}
    assert long([1] * 999 + [100]) == {"999": 100}


@pytest.mark.parametrize(
    ("ratio", "persistence", "scale"),
    [(100, None, 0.01), (5, 0.5, 0.2), (10, 0.5, 0), (50, 0.9, 1), (640, 0.9, 0.1)],
)
def test_only_a_direction_that_does_not_persist_is_left_out(ratio, persistence, scale):
    assert guard.scale(ratio, persistence) == scale


@pytest.mark.parametrize(
    ("norms", "reference"),
    [([], 1), ([0.5], 0.5), ([0.01, 2], 1), ([5, 6, 7], 6), ([0.9, *[move(0.1, 20)] * 3], 0.9)],
)
def test_the_reference_follows_the_majority(norms, reference):
    assert guard.next_reference(list(map(move, norms)), move(1.0)).norm == reference


@pytest.mark.parametrize("cosine", [-0.9, 0.0, 0.6, 0.95])
def test_sketches_keep_the_cosine(cosine):
    x, noise = np.random.default_rng(0).standard_normal((2, 40_000), np.float32)
    deltas = (x, cosine * x + (1 - cosine**2) ** 0.5 * noise)
    tensors = [Stored("F32", delta.size, delta.data.cast("B")) for delta in deltas]
    sketches = [guard.sketch(NumpyBackend.device, [tensor], 200) for tensor in tensors]
    assert guard.cosine(*sketches) == pytest.approx(cosine, abs=0.2 * (1 - cosine**2))
