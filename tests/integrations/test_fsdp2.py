"""A ``Trainer`` that shards its model with FSDP2, on two gloo ranks."""

import os
from unittest.mock import patch

import pytest
import torch.distributed as dist
import transformers
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import DistributedType
from safetensors.torch import load_file
from tests.integrations import kit
from tests.integrations.kit import RUN, language_model, rows
from tests.integrations.test_module_state import whole_reads
from tests.integrations.test_transformers import at, trainer_with
from tests.session.ranks.launch import on_ranks
from torch.distributed.tensor import DTensor

import gradientmail as gm
from gradientmail.events import StateRestored
from gradientmail.integrations.transformers import GradientMailCallback

ALGORITHM = gm.DiLoCo.auto(sync_every=4, sync_warmup=0, fragments=1, overlap_steps=0)


def fsdp_on_cpus():
    """Accelerate ignores its plugin for FSDP unless the ranks have GPUs."""
    initialize = AcceleratorState.__init__

    def with_plugin(state, *arguments, fsdp_plugin=None, **options):
        initialize(state, *arguments, fsdp_plugin=fsdp_plugin, **options)
        if fsdp_plugin is not None:
            state.fsdp_plugin = fsdp_plugin
            state.distributed_type = DistributedType.FSDP
            PartialState().distributed_type = DistributedType.FSDP

    return patch.object(AcceleratorState, "__init__", with_plugin)


def crash(*_):
    dist.barrier()
    raise ZeroDivisionError


def trains(folder):
    rank = str(dist.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", OMP_NUM_THREADS="1")
    os.chdir(folder)
    events = []

    def trainer(*callbacks):
        ours = GradientMailCallback(
            RUN,
            total_samples="trainer",
            algorithm=ALGORITHM,
            learner_id="node",
            callbacks=[events.append],
        )
        every_other_step = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2}
        sharded = {"fsdp": "full_shard", "fsdp_config": {"version": 2}}
        return trainer_with(
            *callbacks, ours, data=rows(32), max_steps=8, **every_other_step, **sharded
        )

    with fsdp_on_cpus():
        with pytest.raises(ZeroDivisionError):
            trainer(at("on_save", 2, crash)).train()
        resumed = trainer()
        with whole_reads() as reads:
            resumed.train()
        resumed.save_model("result")
    assert all(
        isinstance(parameter, DTensor) for parameter in resumed.model.model.layers.parameters()
    )
    restored = [event.local_step for event in kit.of_kind(events, StateRestored)]
    return restored, [name for name, _ in reads].count("optimizer.bin")


@pytest.mark.skipif(transformers.__version__ < "5", reason="only its launcher chooses FSDP2")
def test_it_evaluates_resumes_by_itself_and_saves_the_runs_result(tmp_path):
    (restored, first_reads), (_, second_reads) = on_ranks(2, trains, tmp_path)
    assert restored == [2]
    assert (first_reads, second_reads) == (1, 0)  # only Accelerate reads the whole optimizer
    commit = kit.commit(language_model(seed=1))
    assert not kit.same(commit, kit.weights(language_model()))
    assert kit.same(load_file("result/model.safetensors"), commit)
