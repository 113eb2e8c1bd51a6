"""The callbacks count each batch once, however many ranks see it."""

import os
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch.distributed as dist
from lightning.pytorch.strategies import (
    FSDPStrategy,
    ModelParallelStrategy,
    SingleDeviceStrategy,
)
from tests.integrations import kit, test_lightning, test_transformers
from tests.integrations.kit import LOCKSTEP, RUN, rows
from tests.integrations.modules import Module
from tests.session.ranks.launch import on_ranks
from torch.utils.data import DataLoader

from gradientmail.integrations import lightning, transformers


class Parallel(Module):
    def configure_model(self):
        """The strategy demands this hook."""


def with_lightning(tensor_parallel_size):
    strategy = ModelParallelStrategy(2 // tensor_parallel_size, tensor_parallel_size)
    test_lightning.fitted(
        lightning.GradientMailCallback(RUN, count="samples", **LOCKSTEP),
        module=Parallel(),
        data=DataLoader(rows(16), 2),
        strategy=strategy,
        devices=2,
        max_steps=4,
        enable_checkpointing=False,
    )


def with_transformers(owner, name, sizes):
    """Accelerate has no tensor parallelism on CPUs, so only the callback is told of it."""

    class Told(transformers.GradientMailCallback):
        def on_train_begin(self, *arguments, **options):
            kind = type(trainer.accelerator.state if owner == "state" else trainer.accelerator)
            told = property(lambda _: SimpleNamespace(**sizes))
            with patch.object(kind, name, told, create=True):
                super().on_train_begin(*arguments, **options)

    callback = Told(RUN, count="samples", **LOCKSTEP)
    trainer = test_transformers.trainer_with(callback, data=rows(16), max_steps=4)
    trainer.train()


def trained(folder, cases):
    rank = str(dist.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", OMP_NUM_THREADS="1")
    counts = []
    for number, (train, *arguments) in enumerate(cases):
        (folder / str(number)).mkdir(exist_ok=True)
        os.chdir(folder / str(number))
        train(*arguments)
        counts.append(sum(part["tokens"] for part in kit.participants()))
    return counts


def test_ranks_that_share_a_batch_count_it_once(tmp_path):
    """Each rank makes four steps with two samples."""
    cases = [
        (with_transformers, "accelerator", "parallelism_config", {"tp_size": 1, "cp_size": 1}),
        (with_transformers, "accelerator", "parallelism_config", {"tp_size": 2, "cp_size": 1}),
        (with_transformers, "accelerator", "parallelism_config", {"tp_size": 1, "cp_size": 2}),
        (with_transformers, "state", "torch_tp_plugin", {"tp_size": 2}),
        (with_lightning, 1),
        (with_lightning, 2),
    ]
    assert on_ranks(2, trained, tmp_path, cases)[0] == [16, 8, 8, 8, 16, 8]


def test_fsdp1_is_refused():
    strategy = SingleDeviceStrategy()  # the real one needs a GPU
    strategy.strategy_name = FSDPStrategy.strategy_name
    with pytest.raises(ValueError, match="ModelParallelStrategy"):
        test_lightning.fitted(lightning.GradientMailCallback(RUN), strategy=strategy)
