"""A trainer's job is compared by the settings that its classes declare."""

import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import peft
import pytest
import transformers as hf
import trl
from tests.integrations import kit
from tests.integrations.kit import RUN
from tests.integrations.test_experiments import OPTIONS, command
from tests.integrations.test_plain_script import Script, lightning
from tests.integrations.test_transformers import ARGUMENTS, at

import gradientmail as gm
from gradientmail.integrations.transformers import GradientMailCallback


@dataclass
class OwnArguments(hf.TrainingArguments):
    workers: int = 1
    password: str = "hunter2"
    distillation: float = 0.5


def train(*, stops_at=2, model=None, config=None, kind=hf.TrainingArguments, node=None, **given):
    """Train a job of nine steps, which fails after the step ``stops_at``."""

    def fail(_):
        raise KeyboardInterrupt

    model = model or kit.language_model()
    model.config.update(config or {})
    arguments = kind(**ARGUMENTS | {"max_steps": 9, "save_strategy": "no"} | given)
    callbacks = [GradientMailCallback(RUN, **OPTIONS, resume=False, **node or {})]
    callbacks += [at("on_step_end", stops_at, fail)] if stops_at else []
    callbacks += [at("on_step_begin", 0, fail)] if stops_at == 0 else []
    trainer = hf.Trainer(model, arguments, train_dataset=kit.rows(6), callbacks=callbacks)
    with suppress(KeyboardInterrupt):
        trainer.train()


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"config": {"timestamp": 1.5, "seed": 1}}, {"config": {"timestamp": 2.5, "seed": 2}}),
        ({"seed": 1}, {"seed": 2, "logging_steps": 7, "gradient_checkpointing": True}),
        ({"kind": OwnArguments}, {"kind": OwnArguments, "workers": 8, "password": "other"}),
        ({"kind": trl.SFTConfig}, {"kind": trl.SFTConfig, "dataset_num_proc": 2}),
    ],
)
def test_what_concerns_only_the_machine_may_differ(first, second):
    train(**first)
    train(**second, stops_at=None)
    assert command(f"status --wait {RUN}") == 0
    assert not any(b"hunter2" in path.read_bytes() for path in Path(RUN).rglob("*.json"))


@pytest.mark.parametrize(
    ("kind", "edit", "name"),
    [
        (hf.TrainingArguments, {"max_grad_norm": 0.3}, "max_grad_norm"),
        (hf.TrainingArguments, {"config": {"attention_dropout": 0.2}}, "attention_dropout"),
        (OwnArguments, {"distillation": 0.9}, "distillation"),
        (trl.DPOConfig, {"beta": 0.7}, "beta"),
        (trl.GRPOConfig, {"vllm_importance_sampling_correction": False}, "correction"),
    ],
)
def test_a_declared_setting_must_be_the_same(kind, edit, name):
    if kind is trl.GRPOConfig and not all(hasattr(kind, setting) for setting in edit):
        pytest.skip("this version of TRL lacks the setting")
    usual = {"num_generations": 2} if kind is trl.GRPOConfig else {}
    train(kind=kind, **usual)
    with pytest.raises(gm.RunConfigMismatch, match=name):
        train(kind=kind, **usual | edit)


@pytest.mark.parametrize("clipping", [0.001, None])
def test_lightnings_clipping_is_compared(clipping):
    lightning(Script(dies_at=3, **OPTIONS), gradient_clip_val=1.0)
    with pytest.raises(gm.RunConfigMismatch, match="gradient_clip_val"):
        lightning(Script(**OPTIONS), gradient_clip_val=clipping)


@pytest.mark.parametrize("how", ["failed attempt", "stated change", "fork"])
def test_an_export_has_the_configuration_that_the_run_was_last_trained_with(how):
    def adapted(alpha):
        config = peft.LoraConfig(lora_alpha=alpha, target_modules=["q_proj"])
        return peft.get_peft_model(kit.language_model(), config)

    train(model=adapted(8), stops_at=0 if how == "failed attempt" else 2)
    if how == "fork":
        Path(RUN).rename("parent")
        assert command(f"fork parent {RUN} --new-job") == 0
    changes = ["lora_alpha"] if how == "stated change" else []
    train(model=adapted(32), stops_at=None, node={"changes": changes})
    assert command(f"export {RUN} exported") == 0
    assert json.loads(Path("exported/adapter_config.json").read_text())["lora_alpha"] == 32
