"""What automatic resuming restores and skips, and how a finished run recognizes its job."""

import json
import logging
import signal
from argparse import Namespace
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers as hf
from lightning.fabric.utilities import AttributeDict
from lightning.pytorch import callbacks as pl
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from tests.integrations import kit, test_transformers
from tests.integrations.kit import RUN
from tests.integrations.test_plain_script import (
    EVERY_STEP,
    EXAMPLES,
    in_both_trainers,
    lightning,
    progress,
    transformers,
)
from tests.integrations.test_second_day import WithAdam, at_rate

import gradientmail as gm
from gradientmail.integrations.transformers import GradientMailCallback


@pytest.fixture(autouse=True)
def _information(caplog):
    caplog.set_level(logging.INFO, "gradientmail")


@in_both_trainers
def test_one_line_names_the_checkpoint_and_the_argument_that_turns_resuming_off(train, caplog):
    train(WithAdam(dies_at=12))
    assert train(WithAdam(dies_at=1)).adam_steps == [12]
    assert train(WithAdam(resume=False)).adam_steps[0] == 0
    [line] = [text for text in caplog.messages if "resume=False" in text]
    assert "optimizer" in line
    assert "checkpoint-12" in line or "step=12.ckpt" in line


@in_both_trainers
def test_buffers_are_restored_only_if_training_has_changed_them(train):
    class WithBuffers(WithAdam):
        def __init__(self, constant, **options):
            super().__init__(**options, buffers="local")
            self.register_buffer("constant", torch.tensor(constant))
            self.register_buffer(f"only_with_{constant}", torch.zeros(()))
            self.register_buffer("seen", torch.zeros(()))

        def forward(self, labels):
            self.seen += self.training
            return super().forward(labels)

    train(WithBuffers(1, dies_at=12))
    train(WithBuffers(1, dies_at=12))
    last = train(WithBuffers(8))
    assert (last.constant, last.seen, last.adam_steps[0]) == (8, 36, 24)


class WithPlateau(WithAdam):
    factor = 0.5

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), self.rate)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "min", self.factor, 0)
        return [optimizer], [{"scheduler": plateau, "monitor": "held_out"}]


def with_plateau(train, factor=0.5, resume=None, **options):
    script = WithPlateau(**options)
    script.factor = factor
    if train is lightning:  # it keeps only the checkpoint of its first epoch
        return train(script, pl.ModelCheckpoint(monitor="held_out"))
    settings = {"factor": factor, "patience": 0}
    return train(
        script,
        resume=resume,
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs=settings,
    )


@in_both_trainers
@pytest.mark.parametrize(("factor", "rate"), [(0.5, 0.005), (0.9, 0.01)])
def test_a_plateau_scheduler_goes_on_unless_it_was_edited(train, factor, rate):
    with_plateau(train, dies_at=28)
    second = with_plateau(train, factor, changes=["factor"])
    assert second.rates == [rate] * 8
    assert second.adam_steps[0] > 0


def test_lightning_keeps_an_edited_patience():
    lightning(WithAdam(dies_at=14), pl.EarlyStopping("held_out", patience=1))
    lightning(WithAdam(), pl.EarlyStopping("held_out", patience=5))
    assert progress() == 1


@in_both_trainers
@pytest.mark.parametrize(("rate", "epochs"), [(0.01, 1), (0.001, 2)])
def test_early_stopping_counts_anew_after_an_edit_of_the_optimizer(train, rate, epochs):
    def stopping(rate, dies_at=None):
        script = WithAdam(dies_at=dies_at, changes=["lr"])
        script.rate = rate
        if train is lightning:
            return train(script, pl.EarlyStopping("held_out", patience=2), max_epochs=12, size=6)
        options = {"load_best_model_at_end": True, "num_train_epochs": 12, "learning_rate": rate}
        return train(script, hf.EarlyStoppingCallback(2), size=6, **options)

    stopping(0.01, dies_at=8)
    trained_epochs = len(stopping(rate).rates) // 4
    assert min(trained_epochs, 2) == epochs


class LeavesATrace:
    def __reduce__(self):
        return torch.save, (0, "trace")


def test_lightning_resumes_without_unpickling_objects():
    class WithObjects(WithAdam):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["more"] = Namespace(folder=Path("data")), LeavesATrace()
            checkpoint["configurations"] = AttributeDict(width=8), defaultdict(dict, cache={})

    lightning(WithObjects(dies_at=12))
    assert lightning(WithObjects()).adam_steps[0] == 12
    assert not Path("trace").exists()


def test_lightning_resumes_an_optimizer_whose_learning_rate_comes_from_numpy():
    class WithCosine(WithAdam):
        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

        def on_train_batch_end(self, *_):
            self.optimizers().param_groups[0]["lr"] = 0.01 * np.cos(self.global_step / 36)

    lightning(WithCosine(dies_at=12))
    second = lightning(WithCosine())
    assert second.adam_steps[0] == 12
    assert second.rates[0] == pytest.approx(0.01 * np.cos(12 / 36))


class Overfitting(WithAdam):
    """Its validation loss rises with every step."""

    def forward(self, labels):
        result = super().forward(labels)
        return result if self.training else {"loss": 2 - self.weight.mean()}


@pytest.mark.parametrize("limit", [None, 1])
def test_a_second_stage_ends_with_its_own_best_model(limit):
    options = {"load_best_model_at_end": True, "num_train_epochs": 2, "save_total_limit": limit}
    first = transformers(Overfitting(total_samples=4 * EXAMPLES), **options)
    second = transformers(Overfitting(total_samples=4 * EXAMPLES), **options)
    assert second.adam_steps[0] == 0
    assert second.weight[0] < first.weight[0]


def test_a_short_second_stage_ends_with_its_own_best_model_too():
    script = Overfitting(total_samples=26 * 2)
    transformers(script, load_best_model_at_end=True, max_steps=24)
    first = script.weight[0].item()
    transformers(script, load_best_model_at_end=True, max_steps=2)
    assert script.weight[0] < first


def test_a_replaced_machine_loads_the_best_state_of_the_run():
    transformers(Overfitting(dies_at=20), load_best_model_at_end=True)
    replaced = transformers(Overfitting(), load_best_model_at_end=True, output_dir="new")
    own_best = load_file("new/checkpoint-4/model.safetensors")["weight"]
    assert replaced.weight[0] > own_best[0]


def test_the_best_state_of_the_run_is_dropped_if_it_is_worse_on_this_nodes_data():
    class OtherData(WithAdam):
        def forward(self, labels):
            result = super().forward(labels)
            return result if self.training else {"loss": 5 + self.weight.mean()}

    transformers(Overfitting(dies_at=20), load_best_model_at_end=True)
    replaced = transformers(OtherData(), load_best_model_at_end=True, output_dir="new")
    assert kit.same(kit.weights(replaced), kit.commit(WithAdam()))


def test_the_checkpoint_of_a_preemption_survives_a_limit_of_one():
    options = {"load_best_model_at_end": True, "save_total_limit": 1}
    preempt = test_transformers.at(
        "on_step_begin", 15, lambda _: signal.raise_signal(signal.SIGTERM)
    )
    transformers(Overfitting(stop_on=[signal.SIGTERM]), preempt, **options)
    assert transformers(Overfitting(), **options).adam_steps[0] == 16
    assert [path.name for path in Path("out").glob("checkpoint-*")] == ["checkpoint-12"]


@in_both_trainers
def test_the_output_folder_stays_empty_until_the_first_checkpoint(train):
    train(WithAdam(dies_at=5))
    assert [*Path().glob("out/*"), *Path().glob("checkpoints/*")] == []


def with_the_same_trainer(script):
    """Call ``fit`` of the trainer that has trained ``script`` before, if there is one."""
    if script.batches:
        script.trainer.fit(script, script.trainer.train_dataloader)
    else:
        lightning(script, limit_val_batches=0)


@pytest.mark.parametrize("train", [transformers, lightning, with_the_same_trainer])
def test_training_again_after_ctrl_c_keeps_the_unpublished_steps(train):
    class Interrupted(WithAdam):
        def on_before_optimizer_step(self, optimizer):
            weights.append(self.weight[0].item())
            if len(weights) == 8:
                raise KeyboardInterrupt

    weights = []
    rarely = gm.DiLoCo.auto(sync_every=12, sync_warmup=0, fragments=1, overlap_steps=0)
    script = Interrupted(algorithm=rarely)
    earlier = signal.getsignal(signal.SIGINT)
    with pytest.raises((KeyboardInterrupt, SystemExit)):
        train(script)
    signal.signal(signal.SIGINT, earlier)  # Lightning ignores it from now on
    train(script)
    assert weights[8] == weights[7] < 1
    assert len(weights) == 36 + 1
    assert progress() == 1


def test_a_script_may_close_the_session_after_ctrl_c_between_steps():
    def interrupt(_):
        raise KeyboardInterrupt

    rarely = gm.DiLoCo.auto(sync_every=12, sync_warmup=0, fragments=1, overlap_steps=0)
    ours = GradientMailCallback(RUN, total_samples="trainer", algorithm=rarely)
    with pytest.raises(KeyboardInterrupt):
        test_transformers.trained(ours, test_transformers.at("on_step_begin", 3, interrupt))
    ours.session.close()
    assert kit.participants()


# Jobs


def fine_tune(base=0, alpha=8, seed=0, size=2, **config):
    model = kit.language_model(base)
    model.config.update(config)
    torch.manual_seed(seed)
    model = get_peft_model(model, LoraConfig(r=2, lora_alpha=alpha, task_type="CAUSAL_LM"))
    ours = GradientMailCallback(
        RUN, total_samples="trainer", algorithm=EVERY_STEP, restart=not base
    )
    return kit.weights(
        test_transformers.trained(ours, model=model, per_device_train_batch_size=size).model
    )


def test_a_finished_run_knows_its_job_by_the_model_too():
    result = fine_tune(_name_or_path="here")
    others = {
        "lora_alpha": {"alpha": 32},
        "lora_alpha is 16": {"alpha": 16, "size": 1},
        "frozen": {"base": 1},
        "attention_dropout": {"attention_dropout": 0.5},
    }
    for difference, other in others.items():
        with pytest.raises(gm.RunConfigMismatch, match=difference):
            fine_tune(**other)
    assert kit.same(fine_tune(seed=1, _name_or_path="there", use_cache=False, added=1), result)


@in_both_trainers
def test_the_initial_values_of_trained_weights_may_differ(train):
    def script(base, head):
        model = WithAdam()
        torch.manual_seed(base)
        model.base = torch.nn.Parameter(torch.randn(32, 2) @ torch.randn(2, 32))
        torch.manual_seed(head)
        model.head = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.Linear(32, 32))
        return model

    first = train(script(base=0, head=0), max_steps=2)
    assert torch.equal(train(script(base=0, head=1), max_steps=2).weight, first.weight)


def test_the_same_script_on_more_devices_is_the_same_job(monkeypatch):
    result = transformers(WithAdam(), max_steps=4).weight
    monkeypatch.setattr(hf.TrainingArguments, "n_gpu", 2)
    late = transformers(WithAdam(), max_steps=4, output_dir="late")
    assert len(late.batches[0]) == 4
    assert torch.equal(late.weight, result)


@in_both_trainers
@pytest.mark.parametrize(
    ("limit", "rate", "batching"),
    [
        ({"max_steps": 4}, 0.01, {"size": 1}),
        ({"max_steps": 4}, 0.02, {"size": 1, "accumulation": 4}),
        ({}, 0.005, {"size": 1, "accumulation": 2}),
        ({}, 0.03, {"size": 18}),  # its epoch of two steps counts as 36 examples instead of 24
    ],
)
def test_a_late_node_may_have_other_batches_and_scale_its_rate(train, limit, rate, batching):
    result = train(WithAdam(), **limit).weight
    assert torch.equal(at_rate(rate, train, **limit, **batching).weight, result)
    with pytest.raises(gm.RunConfigMismatch, match=r"lr is 0\.2 here, and 0\.01"):
        at_rate(0.2, train, **limit, **batching)


@in_both_trainers
def test_a_rate_that_moves_against_the_batch_size_is_another_job(train):
    train(WithAdam(), max_steps=4)
    with pytest.raises(gm.RunConfigMismatch, match=r"lr is 0\.004 here, and 0\.01"):
        at_rate(0.004, train, max_steps=4, size=8)


def test_a_late_node_may_round_its_epochs_and_its_warmup_differently():
    options = {"dataloader_drop_last": True, "num_train_epochs": 2, "per_device_eval_batch_size": 2}
    result = transformers(WithAdam(), size=10, warmup_steps=1, **options).weight
    for batching in ({"size": 5, "accumulation": 2}, {"size": 2, "accumulation": 5}):
        late = transformers(WithAdam(), warmup_steps=2, **batching, **options)
        assert torch.equal(late.weight, result)


@in_both_trainers
def test_with_the_same_batches_one_more_step_is_another_job(train):
    train(WithAdam(), max_steps=20)
    with pytest.raises(gm.RunConfigMismatch, match="steps is 21 here, and 20"):
        train(WithAdam(), max_steps=21)


def test_a_job_that_resumes_after_a_plateau_is_the_same_job():
    first = with_plateau(transformers)
    assert torch.equal(with_plateau(transformers, resume="out/checkpoint-24").weight, first.weight)


# Other versions


def test_a_checkpoint_and_a_job_without_settings_are_accepted():
    def downgrade():
        for path in Path("out").rglob("gradientmail.json"):
            origin = json.loads(path.read_text())
            kept = origin.keys() - {"settings", "trained", "is_completed"}
            path.write_text(json.dumps({name: origin[name] for name in kept}))
        for path in Path(RUN, "starts/jobs").glob("*/*.json"):
            Path(RUN, "starts/jobs", "a" * 32).touch()
            path.unlink()

    transformers(WithAdam(dies_at=24))
    downgrade()
    assert transformers(WithAdam()).adam_steps[0] == 24
    downgrade()
    transformers(WithAdam())
    transformers(WithAdam(), learning_rate=0.02, size=4)


def test_a_private_name_that_lightning_lacks_is_an_error_before_joining():
    saver = pl.ModelCheckpoint()
    del saver._last_global_step_saved
    with pytest.raises(gm.GradientMailError, match="tested with Lightning"):
        lightning(WithAdam(), saver)
    assert not Path(RUN).exists()


def test_a_private_name_that_transformers_lacks_turns_its_feature_off(monkeypatch, caplog):
    monkeypatch.delattr(hf.Trainer, "_load_best_model")
    assert len(transformers(WithAdam(dies_at=2), load_best_model_at_end=True).rates) == 2
    assert "tested with transformers" in caplog.text
