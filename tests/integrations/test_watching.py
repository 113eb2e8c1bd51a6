"""What a trainer tells the run, and what it is told: evaluations, lengths, units, progress."""

import re
from pathlib import Path

import pytest
from lightning.pytorch.callbacks import ModelCheckpoint
from tests.evaluations import evaluations_in
from tests.integrations import kit, test_lightning, test_transformers
from tests.integrations.kit import LOCKSTEP, RUN, language_model
from tests.integrations.modules import Module
from tests.integrations.test_same_command import (
    Node,
    in_both_trainers,
    length_and_progress,
    lightning,
    planning,
    transformers,
)

import gradientmail as gm


def interrupted(script, node, **arguments):
    with pytest.raises(ZeroDivisionError):
        script(node, **arguments)


def test_every_evaluation_of_transformers_reaches_the_run():
    callback = test_transformers.GradientMailCallback(RUN, **LOCKSTEP)
    trainer = test_transformers.trained(callback, eval_strategy="steps", eval_steps=2)
    losses = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
    trainer.evaluate()  # this model need not be the run's
    assert [
        (evaluation.name, evaluation.value, evaluation.model, evaluation.round)
        for evaluation in evaluations_in(RUN)
    ] == [
        ("eval_loss", losses[0], "node", -1),
        ("eval_loss", losses[1], "node", 0),
        ("eval_loss", losses[2], "commit", 1),
    ]


def test_every_validation_of_lightning_reaches_the_run_without_the_metrics_of_training():
    class Logging(Module):
        def training_step(self, batch):
            self.log("train_loss", loss := super().training_step(batch), on_epoch=True)
            return loss

    callback = test_lightning.GradientMailCallback(RUN, **LOCKSTEP)
    trainer = test_lightning.fitted(callback, module=Logging(), num_sanity_val_steps=1)
    last = trainer.callback_metrics["held_out"].item()
    trainer.validate(Logging(1), trainer.val_dataloaders, verbose=False)
    found = evaluations_in(RUN)
    assert [(evaluation.name, evaluation.model) for evaluation in found] == [
        ("held_out", "node"),
        ("held_out", "commit"),
    ]
    assert found[-1].value == last


@in_both_trainers
def test_a_planning_node_counts_tokens_in_a_run_of_tokens(script, steps, caplog):
    caplog.set_level("INFO", "gradientmail")
    first = Node(200, dies_at=2)
    first.options["count"] = "auto"
    interrupted(script, first)
    steps.clear()
    interrupted(script, second := planning("b", dies_at=2))
    tokens = [sum(x != -100 for row in batch for x in row) for batch in second.batches]
    assert [samples for samples, _ in steps] == tokens
    assert "counts as the run does, up to its total_samples=200" in caplog.text


def test_a_node_without_options_counts_examples_in_a_planned_run(steps):
    interrupted(transformers, planning(dies_at=2))
    second = Node(None, "b", dies_at=6)
    second.options = {}
    interrupted(transformers, second)
    assert [samples for samples, _ in steps] == [2] * 8


def test_a_planning_node_is_warned_in_a_run_whose_unit_is_unknown(caplog):
    kit.create_run(language_model(), algorithm=Node(200).options["algorithm"])
    interrupted(transformers, planning(dies_at=1))
    assert "if other nodes count tokens" in caplog.text


def plain_checkpoint():
    linear = {"max_steps": 20, "learning_rate": 0.02, "lr_scheduler_type": "linear"}
    test_transformers.trained(data=kit.rows(64), save_steps=14, **linear)
    return "out/checkpoint-14"


def test_a_creator_goes_on_in_the_schedule_of_a_plain_checkpoint(caplog):
    assert transformers(planning(), plain_checkpoint()).rates == [6, 5, 4, 3, 2, 1]
    assert length_and_progress() == (40, 1)
    assert "total_samples" not in caplog.text


def test_a_creator_of_lightning_counts_the_steps_of_its_checkpoint(steps):
    saver = ModelCheckpoint("out")
    test_lightning.fitted(saver, max_epochs=3)
    callback = test_lightning.GradientMailCallback(RUN, submodule="model", **planning().options)
    test_lightning.fitted(callback, resume=saver.best_model_path, max_epochs=5)
    assert (len(steps), length_and_progress()) == (6, (30, 1))


def test_a_number_counts_from_0_so_a_checkpoint_draws_a_warning(caplog):
    transformers(Node(40), plain_checkpoint())
    assert "step 14 of 20" in caplog.text


def test_a_longer_plan_is_told_the_fork_that_trains_it(caplog):
    interrupted(transformers, planning(dies_at=8))
    with pytest.raises(gm.RunConfigMismatch, match="steps is 22 here, and 20 in the run") as error:
        transformers(planning(), max_steps=22)
    (command,) = re.findall(r"40 samples: (gm.fork.+)", str(error.value))
    Path(RUN).rename("old")
    command = command.replace(RUN, "old").replace("<a new address>", repr(RUN))
    eval(command, {"gm": gm, "N": 44})
    caplog.clear()
    assert len(transformers(planning(), max_steps=22).rates) == 22 - 8
    assert "total_samples" not in caplog.text


def test_the_bar_of_transformers_ends_full_on_a_node_that_made_half_of_the_steps(capsys):
    interrupted(transformers, planning(dies_at=10))
    assert len(transformers(planning("b"), disable_tqdm=False).rates) == 10
    assert "20/20" in capsys.readouterr().err


def test_lightning_prints_the_progress_of_the_run_beside_its_bar(capsys, monkeypatch):
    monkeypatch.setattr("gradientmail.features.diagnostics.progress.FIRST_SECONDS", 0.0)
    lightning(Node(20), enable_progress_bar=True)
    assert re.search(r"80% done, .+ left", capsys.readouterr().err)
