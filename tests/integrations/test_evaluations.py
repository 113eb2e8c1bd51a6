"""Every evaluation that a trainer makes while it trains reaches the run, whenever it saves."""

import pytest
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from safetensors.torch import load_file
from tests.evaluations import evaluations_in
from tests.integrations import test_lightning, test_transformers
from tests.integrations.kit import RUN, same, weights
from tests.integrations.modules import Module
from transformers import EarlyStoppingCallback

from gradientmail.commands import main

PLANNED = {"total_samples": "trainer", "poll_interval": 0.01}


def recorded(name):
    found = [evaluation for evaluation in evaluations_in(RUN) if evaluation.name == name]
    return [evaluation.value for evaluation in found], [evaluation.model for evaluation in found]


def losses_of(trainer):
    return [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]


def named(**cases):
    return [pytest.param(value, id=name.replace("_", " ")) for name, value in cases.items()]


@pytest.mark.pairwise
@pytest.mark.parametrize("steps", named(whole_epochs=6, a_part_of_an_epoch=7))
@pytest.mark.parametrize(
    "saving",
    named(
        no_saving={"save_strategy": "no"},
        saving_as_by_default={},
        saving_by_steps={"save_strategy": "steps", "save_steps": 2},
        saving_by_epochs={"save_strategy": "epoch"},
        saving_the_best={"save_strategy": "best", "metric_for_best_model": "loss"},
    ),
)
@pytest.mark.parametrize(
    "evaluating",
    named(
        by_epochs={"eval_strategy": "epoch"},
        by_steps={"eval_strategy": "steps", "eval_steps": 2},
        by_fractions={"eval_strategy": "steps", "eval_steps": 0.5},
        at_the_start_too={"eval_strategy": "epoch", "eval_on_start": True},
    ),
)
def test_transformers_records_every_evaluation(evaluating, saving, steps):
    callback = test_transformers.GradientMailCallback(RUN, **PLANNED)
    trainer = test_transformers.trained(callback, max_steps=steps, **evaluating, **saving)
    values, models = recorded("eval_loss")
    assert values == losses_of(trainer)
    assert models == ["node"] * (len(values) - 1) + ["commit"]
    assert values[-1] == pytest.approx(trainer.evaluate()["eval_loss"])


@pytest.mark.one_case
@pytest.mark.parametrize("saving", ["steps", "epoch", "no"])
@pytest.mark.parametrize("evaluating", ["epoch", "steps"])
def test_transformers_records_every_evaluation_of_an_early_stop(evaluating, saving):
    callback = test_transformers.GradientMailCallback(RUN, **PLANNED)
    stopping = EarlyStoppingCallback(1, early_stopping_threshold=1e9)
    arguments = {"eval_strategy": evaluating, "save_strategy": saving, "eval_steps": 2}
    trainer = test_transformers.trained(
        callback, stopping, max_steps=30, metric_for_best_model="loss", **arguments
    )
    values, models = recorded("eval_loss")
    assert trainer.state.global_step < 30
    assert values == losses_of(trainer)
    assert models[-1] == "commit"


def test_the_best_model_of_the_readmes_job_is_its_last():
    callback = test_transformers.GradientMailCallback(RUN, **PLANNED)
    trainer = test_transformers.trained(callback, eval_strategy="epoch")
    first, last = losses_of(trainer)
    assert last < first
    assert main(["export", RUN, "best.safetensors", "--best"]) == 0
    assert same(load_file("best.safetensors"), weights(trainer.model))


class Validated(Module):
    def __init__(self):
        super().__init__()
        self.validations = []

    def on_validation_end(self):
        if not self.trainer.sanity_checking:
            self.validations.append(self.trainer.callback_metrics["held_out"].item())


@pytest.mark.pairwise
@pytest.mark.parametrize("ending", named(whole_epochs=6, a_part_of_an_epoch=7, early_stopping=None))
@pytest.mark.parametrize(
    "saving",
    named(
        no_saving=None,
        saving_as_by_default={},
        saving_by_steps={"every_n_train_steps": 2, "save_last": True},
        saving_after_validating={"save_on_train_epoch_end": False},
        saving_the_best={"monitor": "held_out"},
    ),
)
@pytest.mark.parametrize(
    "validating",
    named(
        by_epochs={"num_sanity_val_steps": 1},
        every_other_epoch={"check_val_every_n_epoch": 2},
        by_steps={"val_check_interval": 2, "check_val_every_n_epoch": None},
        by_fractions={"val_check_interval": 0.7},
    ),
)
def test_lightning_records_every_validation(validating, saving, ending):
    callbacks = [test_lightning.GradientMailCallback(RUN, **PLANNED)]
    if saving is not None:
        callbacks.append(ModelCheckpoint("out", **saving))
    if ending is None:
        callbacks.append(EarlyStopping("held_out", min_delta=1e9, patience=1))
    module = Validated()
    limits = {"max_steps": ending or 60, "max_epochs": -1}
    trainer = test_lightning.fitted(
        *callbacks, module=module, enable_checkpointing=saving is not None, **limits, **validating
    )
    values, models = recorded("held_out")
    assert trainer.global_step < 60
    assert values == module.validations != []
    if ending is not None:  # after an early stop, Lightning does not validate again
        assert models == ["node"] * (len(values) - 1) + ["commit"]
        assert values[-1] == pytest.approx(test_lightning.held_out(module.state_dict()))
