"""What only ZeRO 3 needs: no rank holds whole parameters."""

from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from tests.lasting_runs import leave_lasting_run
from tests.zero.kit import BUCKETS, STAGE_3, weights
from torch import nn

import gradientmail as gm
from gradientmail.integrations.common.weights import WeightSample

FRUGAL = {"stage3_max_reuse_distance": 0, "stage3_prefetch_bucket_size": 1}
"""Like a large model, a tiny one then frees each tensor after its use, and fetches the next."""
CONFIG = {
    "train_micro_batch_size_per_gpu": 5,
    "bf16": {"enabled": True},
    "zero_optimization": STAGE_3 | BUCKETS | FRUGAL,
}


class Awkward(nn.Module):
    """Has odd sizes, a scalar, a tie, a frozen layer, a layer that is not stepped, and buffers."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.scale = nn.Parameter(torch.rand(()) + 1)
        self.embedding = nn.Embedding(101, 7)
        self.frozen = nn.Linear(7, 7).requires_grad_(requires_grad=False)
        self.norm = nn.BatchNorm1d(7)
        self.idle = nn.Linear(7, 7)
        self.head = nn.Linear(7, 101)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        hidden = self.idle(self.norm(self.frozen(self.embedding(tokens))))
        return nn.functional.cross_entropy(self.head(hidden * self.scale).float(), tokens)


def partitioned_engine(*, trains=True):
    import deepspeed

    with deepspeed.zero.Init(config_dict_or_path=CONFIG):
        model = Awkward(seed=0)
    stepped = [
        parameter
        for name, parameter in model.named_parameters()
        if parameter.requires_grad and not name.startswith("idle")
    ]
    optimizer = torch.optim.Adam(stepped, 0.01) if trains else None
    return deepspeed.initialize(model=model, optimizer=optimizer, config=CONFIG)[0]


def trained_weights(model):
    return weights(
        nn.ParameterList(tensor for tensor in model.parameters() if tensor.requires_grad)
    )


def step(engine, session):
    engine.backward(engine(torch.arange(5) + 5 * dist.get_rank()))
    engine.step()
    session.step(samples=5)


def joins_and_trains():
    plain = Awkward(seed=1).bfloat16()
    run = gm.DiLoCo.auto(sync_every=4, sync_warmup=0, fragments=4, cut_tensors=True)
    events = []
    options = {"buffers": "average", "callbacks": [events.append]}
    if dist.get_rank() == 0:
        leave_lasting_run(gm.Session(plain, "run", algorithm=run, **options))
        assert "embedding.weight[0:" in Path("run/manifest.json").read_text("utf-8")
    engine = partitioned_engine()
    first = trained_weights(plain)
    with gm.Session(engine, "run", **options) as session:
        assert torch.equal(trained_weights(engine), first)
        for _ in range(12):
            step(engine, session)
    gm.align(plain, "run", buffers="average")
    assert not torch.equal(trained_weights(plain), first)
    assert torch.equal(trained_weights(engine), trained_weights(plain))
    assert torch.equal(engine.module.norm.running_mean, plain.norm.running_mean)
    for_inference = partitioned_engine(trains=False)
    gm.align(for_inference, "run", buffers="average")
    assert torch.equal(trained_weights(for_inference), trained_weights(plain))


def test_a_model_of_zero_init_joins_a_plain_nodes_cut_run_and_ends_with_its_commit(on_ranks):
    on_ranks(joins_and_trains)


def gathers_one_by_one():
    engine = partitioned_engine()
    whole_at_once = []
    copy = torch._foreach_copy_

    def counting_copy(*arguments):
        whole_at_once.append(sum(parameter.numel() > 0 for parameter in engine.parameters()))
        copy(*arguments)

    run = gm.DiLoCo(sync_every=2, fragments=1, overlap_steps=0)
    with (
        patch("torch._foreach_copy_", counting_copy),
        gm.Session(engine, "run", algorithm=run, buffers="local") as session,
    ):
        for _ in range(3):
            step(engine, session)
        session.state_dict()
    assert set(whole_at_once) == ({1} if dist.get_rank() == 0 else set())


def test_only_one_tensor_at_a_time_is_whole_and_only_the_first_rank_copies_it(on_ranks):
    on_ranks(gathers_one_by_one)


def evaluates():
    engine = partitioned_engine()
    tokens = torch.arange(5)
    with gm.Session(engine, "run", algorithm=gm.DiLoCo(sync_every=100, fragments=1)) as session:
        for _ in range(4):
            step(engine, session)
        engine.eval()
        with torch.no_grad():
            engine(tokens)
        assert any(tensor.ds_status.name == "INFLIGHT" for tensor in engine.parameters())
        session.state_dict()
    sample = WeightSample(engine)
    with torch.no_grad():
        engine(tokens)
    assert sample.is_unchanged()
    engine.train()
    engine.backward(engine(tokens))
    engine.step()
    assert not sample.is_unchanged()


def test_an_evaluation_may_leave_prefetches_under_way_and_changes_no_weights(on_ranks):
    on_ranks(evaluates)


def begins_with_nan():
    import deepspeed

    engine = partitioned_engine()
    with deepspeed.zero.GatheredParameters(engine.module.head.bias, modifier_rank=0):
        engine.module.head.bias.data[-1] = torch.nan
    with pytest.raises(ValueError, match=r"NaN.*head\.bias"):
        gm.Session(engine, "run")


def test_a_nan_in_the_last_ranks_partition_is_found(on_ranks):
    on_ranks(begins_with_nan)
