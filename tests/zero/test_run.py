"""``gradientmail run`` adapts a configuration of DeepSpeed, or refuses it before a model exists."""

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from tests.zero.kit import BUCKETS, masters, weights
from tests.zero.test_trainers import BATCHES, ZERO, lightning_strategy

import gradientmail as gm
from gradientmail.events.reporting import STORY
from gradientmail.utils.launch_folder import VARIABLE, LaunchFolder


def round_robin():
    return {"zero_optimization": {"stage": 2, "round_robin_gradients": True} | BUCKETS}


def transformers_trainer(config, callbacks=()):
    from tests.integrations.kit import language_model, rows
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out", deepspeed=ZERO | BATCHES | config, use_cpu=True, bf16=True, max_steps=2
    )
    return Trainer(language_model(), arguments, train_dataset=rows(32), callbacks=list(callbacks))


def with_transformers():
    from tests.integrations.kit import language_model
    from transformers import Trainer

    from gradientmail.integrations.launch.transformers import add_callback_early, offer_checkpoints

    trainer = transformers_trainer(round_robin())
    offer_checkpoints()
    with patch.object(Trainer, "train", Trainer.train):  # later tests get no callback from it
        add_callback_early.__wrapped__()  # as the import hook does
        trainer.train()
    return trainer.model_wrapped, language_model()


def fit(module, config, callback):
    from lightning.pytorch import Trainer

    trainer = Trainer(
        strategy=lightning_strategy(config),
        accelerator="cpu",
        devices=2,
        precision="bf16-true",
        max_steps=2,
        callbacks=callback,
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(module, torch.utils.data.DataLoader(torch.ones(8, 8), 2))
    return trainer.strategy.deepspeed_engine


def lightning_module():
    from lightning.pytorch import LightningModule

    class Module(LightningModule):
        def configure_model(self):
            self.layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))

        def training_step(self, batch):
            return self.layers(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    return Module()


def with_lightning():
    plain = lightning_module()
    plain.configure_model()
    return fit(lightning_module(), round_robin(), callback=None), plain


def launches(train):
    folder = LaunchFolder(Path(f"launch-{dist.get_rank()}").absolute())
    folder.path.mkdir()
    launch = {"level": STORY}
    folder.write_arguments({"mailbox": "run"} | launch)
    with (
        patch.dict(os.environ, {VARIABLE: str(folder.path)}),
        patch("gradientmail.events.spelling._in_use", {}),
        patch("gradientmail.events.reporting._terminal.level", None),
        patch("gradientmail.events.reporting.write_line") as write_line,
    ):
        engine, plain = train()
    told = [call for call in write_line.call_args_list if "round_robin_gradients" in call.args[0]]
    assert len(told) == (dist.get_rank() == 0)
    assert gm.align(plain.bfloat16(), "run") >= 0
    assert torch.equal(masters(engine).bfloat16(), weights(plain))


@pytest.mark.parametrize("train", [with_transformers, with_lightning])
def test_round_robin_is_turned_off_with_one_warning(on_ranks, train):
    on_ranks(launches, train)


def refuses_early():
    from gradientmail.integrations import lightning, transformers

    with pytest.raises(ValueError, match="round_robin_gradients"):
        transformers_trainer(round_robin(), [transformers.GradientMailCallback("run")])
    on_nvme = {"zero_optimization": {"stage": 3, "offload_param": {"device": "nvme"}}}
    module = lightning_module()
    with pytest.raises(ValueError, match="NVMe"):
        fit(module, on_nvme, lightning.GradientMailCallback("run"))
    assert not hasattr(module, "layers")


def test_a_callback_refuses_a_configuration_before_the_engine_is_built(on_ranks):
    on_ranks(refuses_early)


SCRIPT = """
import torch.distributed as dist
import deepspeed
from transformers import Trainer, TrainingArguments

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
deepspeed.get_accelerator().create_op_builder = lambda name: None
config = {"zero_optimization": {"stage": 2}, "tensor_parallel": {"autotp_size": 2}}
TrainingArguments("out", use_cpu=True, deepspeed=config)
print("loading the model")
"""


def test_the_command_refuses_a_configuration_when_the_script_reads_it(tmp_path):
    command = [
        sys.executable,
        "-m",
        "gradientmail",
        "run",
        "run",
        "--",
        sys.executable,
        "-c",
        SCRIPT,
    ]
    variables = {"DS_ACCELERATOR": "cpu", "RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    done = subprocess.run(
        command,
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "tensor parallelism is not supported" in done.stderr
    assert "loading the model" not in done.stdout
