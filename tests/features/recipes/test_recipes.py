"""The two recipes of a new run: when each applies, and what each of its rules does."""

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

import gradientmail as gm
from gradientmail.algorithm.auto import JobKind, OptimizerFacts, for_size
from gradientmail.algorithm.resolved import read_options
from gradientmail.backend import NumpyBackend
from gradientmail.errors import ProtocolError
from gradientmail.features.job.seals import SEAL
from gradientmail.features.recipes.base import Choice, Cosines, Measured, Norms, Round
from gradientmail.features.recipes.classic import Classic
from gradientmail.features.recipes.fine_tuning import FineTuning
from gradientmail.features.recipes.pretraining import Pretraining
from gradientmail.features.recipes.run import recipe_of
from gradientmail.node.records import ExtendedManifest, ExtendedRound
from gradientmail.node.run import read_run
from gradientmail.verification import verify

TIMING = {"sync_every": 4, "sync_warmup": 0, "fragments": 2}
SLOPE = 0.01 * np.sign(np.random.default_rng(1).standard_normal((8, 32)))


class Job:
    """Nodes whose steps add ``move(values)`` and ``noise`` to two matrices, at the run's factor."""

    def __init__(self, move, *, nodes=4, steps=48, noise=0.0, passes=0, scales=True, **options):
        self._optimizer = OptimizerFacts(options.pop("optimizer", "ordinary"))
        algorithm = options.pop("algorithm", None)
        total = 8 * nodes * steps
        self.world = World(algorithm or gm.DiLoCo.auto(total_samples=total, **TIMING | options))
        self.factors = []
        """The factors of the first node's steps."""
        self._draw = np.random.default_rng(0)
        for number in range(nodes):
            self._add_node(number, move, noise, passes, scales=scales)
        run_virtual(lambda: train_together(self.world.nodes, steps))
        stored = sorted(self.world.archive.ever.items())
        self.objects = {key: found[0] for key, found in stored if not key.startswith("leases/")}
        rounds = (data for key, data in self.objects.items() if key.startswith("rounds/"))
        self.records = [ExtendedRound.from_bytes(data) for data in rounds if data != SEAL]

    def _add_node(self, number, move, noise, passes, *, scales):
        def change(model, _):
            node.shared_state.job.passes = passes
            factor = node.learner.run_state().rate_factor if scales else 1.0
            if number == 0:
                self.factors.append(factor)
            for values in model.values():
                jitter = noise * self._draw.standard_normal(values.shape)
                values[:] += factor * (move(values) + jitter)

        model = {name: np.zeros((8, 32), np.float32) for name in "ab"}
        node = self.world.node(f"n{number}", model=model, change=change)
        node.training = replace(node.training, optimizer=self._optimizer, scales_rate=scales)

    @property
    def result(self):
        newest = max(self.world.nodes, key=lambda node: node.learner.rounds_seen)
        return np.stack(list(newest.training.model.values()))

    @property
    def descended(self):
        """How far the model has moved down the slope, in steps of the script."""
        return float(np.mean(self.result / SLOPE))

    def violations(self, record=None):
        objects = self.objects | ({record.key: record.to_bytes()} if record else {})
        report = asyncio.run(verify(objects, backend=NumpyBackend(), swept=False))
        assert record or report.recomputed == len(self.records)
        return report.violations


def down_a_slope(_):
    return SLOPE


def to_a_minimum(values):
    return 0.2 * (1 - values)


def around_a_saddle(values):
    """Two players spiral towards 1, as a GAN's networks do."""
    first, second = np.split(values - 1, 2, axis=1)
    return 0.25 * np.concatenate([-second, first], axis=1) - 0.06 * (values - 1)


# Pretraining


def test_steps_that_fall_short_raise_the_nodes_learning_rate():
    job = Job(down_a_slope, noise=0.001)
    assert job.factors[0] == 1
    assert set(job.factors[20:]) == {2}
    assert job.violations() == ()


@pytest.mark.parametrize("options", [{"raises_rate": False}, {"scales": False}])
def test_the_outer_step_supplies_the_gain_that_the_nodes_do_not_apply(options):
    job = Job(down_a_slope, noise=0.001, **options)
    assert set(job.factors) == {1}
    assert job.descended == pytest.approx(Job(down_a_slope, noise=0.001).descended, rel=0.15)
    assert job.violations() == ()


def test_steps_that_reach_the_minimum_keep_the_learning_rate():
    job = Job(to_a_minimum, noise=0.1)
    assert set(job.factors[24:]) == {1}
    assert job.result.mean() == pytest.approx(1, abs=0.05)


def test_an_oscillating_run_backs_off_and_converges():
    job = Job(around_a_saddle, nodes=2, steps=160, noise=0.0001)
    without = Job(around_a_saddle, nodes=2, steps=160, noise=0.0001, outer_momentum=0.89)
    assert max(record.damping for record in job.records) == 1
    assert {record.momentum for record in job.records if record.damping == 1} == {0}
    assert abs(job.result - 1).max() < 0.25
    assert abs(without.result - 1).max() > 100
    assert job.violations() == ()


def test_fragments_that_run_ahead_do_not_raise_the_rate_of_all():
    recipe = recipe_of(created({}).options)
    assert recipe.rate_factor(8, [1, 1, 1, 1, 2.83, 2.83]) == 1
    assert recipe.rate_factor(8, [1.42] * 6) == 2**0.5


def test_adversaries_get_plain_outer_steps():
    job = Job(around_a_saddle, nodes=2, steps=160, noise=0.0001, optimizer="adversarial")
    assert {record.momentum for record in job.records} == {0}
    assert abs(job.result - 1).max() < 0.25
    assert job.violations() == ()
    told = [event for node in job.world.nodes for event in node.events]
    assert told.count(gm.events.OuterMomentumOff()) == 1


@pytest.mark.parametrize("is_fine_tuning", [False, True])
def test_adversaries_can_have_the_usual_outer_step(is_fine_tuning):
    options = {"outer_momentum": 0.9}
    run = created(options, is_fine_tuning=is_fine_tuning, optimizer="adversarial").options
    assert (run.outer_lr, run.outer_momentum) == (0.7, 0.9)


def test_adversaries_with_a_tuned_outer_step_still_train_a_new_model():
    run = created({"outer_lr": 0.5}, optimizer="adversarial").options
    assert (run.merge, run.rate_factor, run.outer_lr) == (gm.Spectral(), None, 0.5)


@pytest.mark.parametrize(("commits", "cap"), [(60, 0.8), (80, 0.6), (300, 0.5)])
def test_the_momentum_cap_falls_in_a_long_run(commits, cap):
    merged = [SimpleNamespace(steps=4, tokens=32, rate_factor=1.0)] * 4
    recipe = recipe_of(created({}).options)
    beta = recipe.momentum(Round(commits, merged, Choice()), lambda: Norms(momentum=2, deltas=1))
    assert beta == pytest.approx(0.9 * cap)


def test_a_steady_descent_is_not_damped():
    assert {record.damping for record in Job(down_a_slope, noise=0.01).records} == {0}


def test_buffers_that_agree_on_any_data_do_not_count_as_an_oscillation():
    world = World(gm.DiLoCo.auto(**TIMING | {"fragments": 1}))
    draw = torch.Generator().manual_seed(0)

    def change(model, _):
        model.running_mean += 100
        model.weight.data += 0.01 * torch.randn(model.weight.shape, generator=draw)

    for name in "ab":
        node = world.node(name, model=torch.nn.BatchNorm1d(4096), change=change)
        node.training = replace(node.training, average_buffers=True)
    run_virtual(lambda: train_together(world.nodes, 24))
    found = (ever[0] for key, ever in world.archive.ever.items() if key.startswith("rounds/"))
    records = list(map(ExtendedRound.from_bytes, found))
    assert min(record.cosine for record in records) > 0.99
    assert {record.damping for record in records} == {0}


def test_on_repeated_data_the_gain_stops_at_the_sum_of_the_nodes_steps():
    fresh, repeated = (Job(down_a_slope, steps=120, noise=0.04, passes=n) for n in (4, 5))
    assert repeated.descended < 4 * 120 < fresh.descended


@pytest.mark.parametrize("change", [{"damping": 0.5}, {"damping": 2.0}, {"gain": 2.5}])
@pytest.mark.one_case
def test_verify_notices_a_step_that_does_not_follow_the_recipe(change):
    job = Job(down_a_slope, steps=24, noise=0.001)
    assert job.violations(replace(job.records[7], **change))


# Fine-tuning


def test_fine_tuning_sums_the_steps_while_they_fall_short():
    job = Job(down_a_slope, nodes=9, noise=0.01, fine_tuning=True)
    assert set(job.factors[6:]) == {3}
    assert {record.gain for record in job.records} == {1}


@pytest.mark.parametrize(
    ("factor", "gain", "share"), [(3, 1, 1), (3, 0.9, 0.6561), (2, 0.9, 0.6561)]
)
def test_fine_tuning_applies_less_than_the_sum_as_the_gain_falls(factor, gain, share):
    merged = [SimpleNamespace(steps=4, tokens=32, rate_factor=factor)] * factor**2
    recipe = recipe_of(created({}, is_fine_tuning=True).options)
    beta = recipe.momentum(Round(9, merged, Choice(gain=gain)), norms=None)
    assert 1 / (1 - beta) == pytest.approx(factor * share)


@pytest.mark.parametrize(("commits", "gain"), [(1, 1.0), (2, 0.5)])
def test_an_overshoot_of_the_first_commit_does_not_back_fine_tuning_off(commits, gain):
    merged = [SimpleNamespace(steps=4, tokens=32, rate_factor=2.0)] * 4
    signal = Cosines(-0.5, 0.8, momentum=0.5, repeats=False)
    recipe = recipe_of(created({}, is_fine_tuning=True).options)
    assert recipe.measure(Round(commits, merged, Choice()), Measured(), signal).next_gain == gain


def test_fine_tuning_without_a_raised_rate_still_moves_most_of_the_way():
    job = Job(lambda _: SLOPE, nodes=6, scales=False, optimizer=None, fine_tuning=True)
    assert 0.75 < np.mean(job.result / (6 * 48 * SLOPE)) < 1.05


def test_fine_tuning_backs_off_once_its_steps_are_long_enough():
    job = Job(to_a_minimum, nodes=9, noise=0.1, fine_tuning=True)
    without = Job(
        to_a_minimum, nodes=9, noise=0.1, fine_tuning=True, merge=gm.Sum(), outer_momentum=0.89
    )
    assert set(job.factors[24:]) == {1.5}
    assert job.records[-3].momentum == pytest.approx(0.425)
    assert job.records[-1].mean
    assert np.std(job.result) < 0.8 * np.std(without.result)
    assert job.violations() == ()
    assert job.violations(replace(job.records[14], gain=1.0))


@pytest.mark.parametrize("fine_tuning", [False, True])
def test_a_fragment_of_a_few_elements_does_not_outvote_a_large_one(fine_tuning):
    """A head's bias is at its minimum at once, and its cosines are then about 1 or -1."""
    world = World(gm.DiLoCo.auto(total_samples=8 * 4 * 48, fine_tuning=fine_tuning, **TIMING))
    draw = np.random.default_rng(0)

    def change(model, _):
        model["weight"] += SLOPE + 0.001 * draw.standard_normal(SLOPE.shape)
        model["bias"] += to_a_minimum(model["bias"]) + 0.1 * draw.standard_normal(2)

    for name in "abcd":
        model = {"weight": np.zeros((8, 32), np.float32), "bias": np.zeros(2, np.float32)}
        node = world.node(name, model=model, change=change)
        node.training = replace(node.training, optimizer=OptimizerFacts("ordinary"))
    run_virtual(lambda: train_together(world.nodes, 48))
    found = (ever[0] for key, ever in world.archive.ever.items() if key.startswith("rounds/"))
    records = [ExtendedRound.from_bytes(data) for data in found if data != SEAL]
    records.sort(key=lambda record: record.round)
    steps = {(record.gain, record.damping) for record in records[10:20]}
    assert steps == {(1 if fine_tuning else 2, 0)}


# Which runs have a recipe


def created(options, *, is_fine_tuning=False, optimizer="ordinary"):
    wanted = gm.DiLoCo.auto(total_samples=1000, **options)
    run = for_size(wanted, JobKind(is_fine_tuning, optimizer=optimizer), nbytes=2**20, tensors=8)
    return read_options(run.to_json())


@pytest.mark.parametrize(
    ("is_fine_tuning", "optimizer", "recipe", "raises_rate"),
    [
        (False, "ordinary", Pretraining, True),
        (False, "high_rate_sgd", Pretraining, None),
        (False, "sgd", Pretraining, None),
        (False, "adversarial", Pretraining, True),
        (True, "adversarial", Pretraining, True),
        (True, "sgd", FineTuning, None),
        (False, None, Pretraining, None),
        (True, "ordinary", FineTuning, None),
        (True, "high_rate_sgd", Pretraining, None),
        (True, "high_rate_adam", Pretraining, True),
        (True, None, FineTuning, None),
    ],
)
def test_stating_what_the_run_would_choose_changes_nothing(
    is_fine_tuning, optimizer, recipe, raises_rate
):
    job = {"is_fine_tuning": is_fine_tuning, "optimizer": optimizer}
    usual = created({}, **job)
    assert (type(recipe_of(usual.options)), usual.options.raises_rate) == (recipe, raises_rate)
    names = ("outer_momentum", "momentum_warmup", "mixing", "weights", "merge")
    chosen = {name: getattr(usual.options, name) for name in (*names, "rate_factor")}
    for stated in (chosen, *({name: value} for name, value in chosen.items())):
        assert created(stated, **job).options == usual.options, stated


@pytest.mark.parametrize("is_fine_tuning", [False, True])
def test_a_loop_that_raises_its_rate_gets_the_recipe_of_an_optimizer(is_fine_tuning):
    stated = {"raises_rate": True}
    own_loop = created(stated, is_fine_tuning=is_fine_tuning, optimizer=None)
    usual = created(stated, is_fine_tuning=is_fine_tuning, optimizer="ordinary")
    assert own_loop.options == usual.options
    assert usual.options.rate_factor == ("sqrt" if is_fine_tuning else "measured")


@pytest.mark.parametrize("is_fine_tuning", [False, True])
@pytest.mark.parametrize(
    ("options", "is_named"),
    [
        ({"outer_momentum": 0.9}, False),
        ({"keep_every": 5}, False),
        ({"outer_momentum": 0.8}, True),
        ({"outer_lr": 0.5, "mixing": 0.5}, True),
        ({"merge": gm.Rda()}, True),
        ({"rate_factor": 1}, True),
        ({"rate_factor": 2}, True),
        ({"outer_lr": 0.7}, False),
        ({"raises_rate": False}, False),
    ],
)
def test_the_log_names_an_option_that_switches_a_recipe_off(options, is_named, is_fine_tuning):
    job = Job(down_a_slope, nodes=1, steps=1, fine_tuning=is_fine_tuning, **options)
    told = [event for event in job.world.nodes[0].events if type(event) is gm.events.RecipeOff]
    assert [event.options for event in told] == [tuple(options)] * is_named


@pytest.mark.parametrize("optimizer", ["ordinary", "high_rate_sgd", "adversarial"])
@pytest.mark.parametrize("is_fine_tuning", [False, True])
def test_the_log_names_only_what_was_passed_and_differs(optimizer, is_fine_tuning):
    options = {"outer_lr": 0.5, "mixing": 0.0, "keep_every": 5, "optimizer": optimizer}
    job = Job(down_a_slope, nodes=1, steps=1, fine_tuning=is_fine_tuning, **options)
    told = [event for event in job.world.nodes[0].events if type(event) is gm.events.RecipeOff]
    assert [event.options for event in told] == [("outer_lr",)]


def test_hand_tuned_options_have_no_recipe():
    assert type(recipe_of(created({"outer_lr": 0.5}).options)) is Classic


@pytest.mark.parametrize(("is_fine_tuning", "recipe"), [(False, Pretraining), (True, FineTuning)])
def test_a_given_outer_lr_holds_even_if_it_is_the_default(is_fine_tuning, recipe):
    first = Round(0, [SimpleNamespace(steps=4, tokens=32, rate_factor=1.0)] * 4, Choice())
    usual = recipe_of(created({}, is_fine_tuning=is_fine_tuning).options)
    given = recipe_of(created({"outer_lr": 0.7}, is_fine_tuning=is_fine_tuning).options)
    assert (type(usual), usual.outer_lr(first)) == (recipe, 1.0)
    assert (type(given), given.outer_lr(first)) == (recipe, 0.7)


@pytest.mark.parametrize(("lr", "is_followed"), [(0.5, False), (1.0, True)])
def test_a_lone_node_ignores_its_commits_only_if_they_are_copies_of_its_model(lr, is_followed):
    options = {"outer_lr": lr, "outer_momentum": 0.0, "rate_factor": "measured"}
    job = Job(down_a_slope, nodes=1, **options)
    assert {record.alone for record in job.records} == {is_followed}
    assert job.descended == pytest.approx(48 * lr, rel=0.15)


def test_a_measured_run_has_its_momentum_without_a_warmup():
    options = gm.DiLoCo(rate_factor="measured", momentum_warmup=0, **TIMING)
    job = Job(down_a_slope, noise=0.001, algorithm=options)
    assert job.records[2].momentum > 0.5
    assert job.violations() == ()


@pytest.mark.parametrize(
    "options",
    [
        gm.DiLoCo(rate_factor="measured", **TIMING),
        gm.DiLoCo.auto(rate_factor="measured", outer_lr=0.5, outer_momentum=0.8, **TIMING),
    ],
    ids=["plain", "hand-tuned"],
)
def test_a_measured_factor_is_measured_whatever_the_other_options(options):
    job = Job(down_a_slope, noise=0.001, algorithm=options)
    assert (job.records[0].gain, job.records[12].gain) == (1, 2)
    assert job.violations() == ()


@pytest.mark.parametrize("newer", [{"merge": {"kind": "median"}}, {"rate_factor": "x"}, {"x": 1}])
def test_a_node_that_refuses_the_options_of_a_newer_version_says_to_upgrade(newer):
    stored = json.loads(Job(down_a_slope, nodes=1, steps=1).objects["manifest.json"])
    stored["algorithm"] |= newer
    with pytest.raises(ProtocolError) as refusal:
        read_run(ExtendedManifest.from_bytes(json.dumps(stored).encode()))
    assert str(refusal.value).count("upgrade") == 1
