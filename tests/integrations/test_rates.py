"""The trainers apply the run's ``rate_factor``, and their scripts do not see it."""

import itertools
from contextlib import ExitStack
from dataclasses import replace

import pytest
import torch
import transformers as hf
from lightning.pytorch import callbacks as pl
from tests.integrations.test_plain_script import (
    EVERY_STEP,
    Script,
    in_both_trainers,
    lightning,
    node,
    table,
)
from tests.integrations.test_run import launch  # noqa: F401

import gradientmail as gm
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.integrations.transformers import GradientMailCallback
from gradientmail.session.loop.rates import facts_of, scale_rates

DOUBLED = replace(EVERY_STEP, rate_factor=2, outer_momentum=0, outer_lr=1, guard=False)


def moved(script):
    return 1 - script.weight[0].item()


@in_both_trainers
def test_the_weights_move_further_and_the_schedule_stays_the_scripts(train):
    plain = train(Script())
    scaled = train(node(algorithm=DOUBLED))
    assert moved(scaled) == pytest.approx(2 * moved(plain), rel=1e-3)
    assert scaled.rates == plain.rates


def test_a_script_that_multiplies_its_rate_inside_a_step_compounds_nothing():
    class Decaying(Script):
        def training_step(self, batch):
            self.optimizers().param_groups[0]["lr"] *= 0.9
            return self(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    scaled = lightning(Decaying(total_samples="trainer", algorithm=DOUBLED))
    assert moved(scaled) == pytest.approx(2 * moved(lightning(Decaying())), rel=1e-3)


@in_both_trainers
@pytest.mark.parametrize(("total", "expected"), [("trainer", "sqrt"), (72, None)])
def test_only_the_trainers_own_length_is_a_shared_job(train, total, expected):
    def with_base(script):
        script.base = torch.nn.Parameter(torch.ones(100), requires_grad=False)
        return script

    alone = train(
        with_base(node(total_samples=total, algorithm=replace(DOUBLED, rate_factor=None)))
    )
    with gm.Session(with_base(Script()), "runs/example", restart=True) as session:
        assert session.algorithm.rate_factor == expected
    assert moved(alone) == pytest.approx(moved(train(Script())), rel=1e-3)


@in_both_trainers
def test_a_new_model_gets_a_measured_gain_and_the_runs_momentum(train, monkeypatch):
    class Noting(torch.optim.Optimizer):
        def __init__(self, params, lr=0.01, **_):
            super().__init__(params, {"lr": lr, "betas": (0.9, 0.999)})

        def step(self, closure=None):
            if closure:
                closure()
            seen.add(self.param_groups[0]["betas"][0])

    class WithBetas(Script):
        def configure_optimizers(self):
            return Noting(self.parameters())

    seen = set()
    monkeypatch.setattr(hf.Trainer, "get_optimizer_cls_and_kwargs", lambda *_: (Noting, {}))
    monkeypatch.setattr("gradientmail.features.recipes.base.effective_nodes", lambda _: 4)
    train(WithBetas(total_samples="trainer", algorithm=replace(EVERY_STEP, fine_tuning=False)))
    with gm.Session(Script(), "runs/example", restart=True) as session:
        assert session.algorithm.rate_factor == "measured"
    assert seen == {0.9, 0.9**4}


@pytest.mark.parametrize(
    ("word", "expected"),
    [("1", 1), ("none", 1), ("1.5", 1.5), ("sqrt", "sqrt"), ("measured", "measured")],
)
def test_the_command_has_a_flag_for_the_rate_factor(word, expected, launch):  # noqa: F811
    assert launch("--rate-factor", word).read_arguments()["algorithm"].rate_factor == expected


@pytest.mark.parametrize(
    ("flag", "expected"), [("--fine-tuning", True), ("--no-fine-tuning", False)]
)
def test_the_command_has_a_flag_for_the_kind_of_job(flag, expected, launch):  # noqa: F811
    assert launch(flag).read_arguments()["algorithm"].fine_tuning is expected


@pytest.mark.parametrize(
    ("config", "given", "expected"),
    [
        ("GRPOConfig", None, gm.Sum),
        ("GRPOConfig", False, gm.Spectral),
        ("SFTConfig", None, gm.Spectral),
    ],
)
def test_learning_from_rewards_is_fine_tuning_whatever_the_weights(config, given, expected):
    trl = pytest.importorskip("trl")
    algorithm = replace(EVERY_STEP, fine_tuning=given)
    callback = GradientMailCallback("runs/example", total_samples="trainer", algorithm=algorithm)
    arguments = getattr(trl, config)(
        "out", max_steps=1, use_cpu=True, bf16=False, report_to="none", gradient_checkpointing=False
    )
    hf.Trainer(Script(), arguments, train_dataset=table(16), callbacks=[callback]).train()
    with gm.Session(Script(), "runs/example", restart=True) as session:
        assert session.algorithm.merge == expected()


@pytest.mark.skipif(not hasattr(pl, "EMAWeightAveraging"), reason="needs Lightning 2.6")
def test_lightnings_weight_average_is_updated_for_every_step_of_the_run(monkeypatch):
    monkeypatch.setattr(TrainerSession, "whole_epochs", lambda *_: 0)  # the others read no data

    class Averaging(pl.EMAWeightAveraging):
        def should_update(self, step_idx=None, epoch_idx=None):
            if step_idx is not None:
                updates.append(step_idx)
            return step_idx is not None

    class WithOthers(pl.Callback):
        """Each of this node's steps takes the run three steps further."""

        def on_before_optimizer_step(self, trainer, *_):
            node_of(trainer).session.step(samples=4)

    def node_of(trainer):
        return next(callback for callback in trainer.callbacks if hasattr(callback, "session"))

    updates = []
    script = lightning(node(), averaging := Averaging(), WithOthers())
    assert len(script.batches) == 12
    assert (len(updates), max(updates)) == (36, 35)
    assert averaging.state_dict() == {"latest_update_step": 12}  # or later steps would be ignored


def test_a_wrapper_without_hooks_trains_at_its_own_rate():
    class Wrapper(torch.optim.Optimizer):
        def __init__(self, base):
            self.param_groups = base.param_groups
            self.state = base.state
            self.defaults = base.defaults
            self.step = base.step

    weight = torch.nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    wrapper = Wrapper(torch.optim.SGD([weight], lr=0.5))
    with ExitStack() as undo:
        scale_rates(wrapper, lambda: 2, undo)
        wrapper.step()
    assert weight.item() == -0.5
    assert facts_of([wrapper]) is None


@pytest.mark.parametrize("nesterov", [False, True])
def test_sgd_gets_a_shorter_momentum_and_steps_of_the_factors_length(nesterov):
    weight = torch.nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    optimizer = torch.optim.SGD([weight], lr=0.01, momentum=0.9, nesterov=nesterov)
    with ExitStack() as undo:
        scale_rates(optimizer, lambda: 2, undo)
        for _ in range(20):  # a momentum of 0.9 would still lack an eighth
            before = weight.item()
            optimizer.step()
    assert before - weight.item() == pytest.approx(2 * 0.01 / (1 - 0.9), rel=1e-3)


def adam_steps(factor, **options):
    weight = torch.nn.Parameter(torch.zeros(3))
    optimizer = torch.optim.AdamW([weight], **options)
    with ExitStack() as undo:
        scale_rates(optimizer, lambda: factor, undo)
        for gradient in itertools.islice(itertools.cycle([1.0, -2.0, 3.0]), 7):
            weight.grad = torch.full((3,), gradient)
            optimizer.step()
    return weight.tolist(), optimizer.state_dict()["param_groups"]


def test_adam_gets_a_higher_rate_and_a_shorter_momentum():
    weights, groups = adam_steps(2, lr=0.01)
    assert weights == pytest.approx(adam_steps(1, lr=0.02, betas=(0.9**4, 0.999))[0])
    assert groups == adam_steps(1, lr=0.01)[1]
