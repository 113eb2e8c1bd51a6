"""Sessions with a DeepSpeed engine."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from tests.lasting_runs import leave_lasting_run
from tests.zero.kit import BUCKETS, STAGE_3, masters, weights
from torch import nn

import gradientmail as gm

BF16 = {"bf16": {"enabled": True}}
ON_CPU = {"device": "cpu"}
STAGES = {
    "stage-0": BF16 | {"zero": {"stage": 0, "round_robin_gradients": True}},
    "stage-2": BF16,
    "stage-3": BF16 | {"zero": STAGE_3},
}
CONFIGURATIONS = STAGES | {
    "stage-1": BF16 | {"zero": {"stage": 1}},
    "float32": {},
    "float16": {"fp16": {"enabled": True, "loss_scale": 1}},
    "wide-gradients": BF16 | {"zero": {"stage": 1}, "data_types": {"grad_accum_dtype": "fp32"}},
    "offload": BF16 | {"zero": {"offload_optimizer": ON_CPU}},
    "stage-0-float32": {"zero": {"stage": 0}},
    "stage-0-fused": STAGES["stage-0"] | {"fused": True},
    "stage-3-float32": {"zero": STAGE_3},
    "stage-3-offload": (
        BF16 | {"zero": STAGE_3 | {"offload_optimizer": ON_CPU, "offload_param": ON_CPU}}
    ),
}
each_stage = pytest.mark.parametrize("config", STAGES.values(), ids=STAGES)


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 8))


def engine_of(model, *, rate=1e-5, zero=None, fused=False, **config):
    import deepspeed

    config["train_micro_batch_size_per_gpu"] = 8
    config["zero_force_ds_cpu_optimizer"] = False
    config["zero_optimization"] = {"stage": 2} | BUCKETS | (zero or {})
    optimizer = torch.optim.Adam(model.parameters(), rate)
    # DeepSpeed flattens the masters of its own Adam, which would have to be compiled.
    adam = torch.optim.Adam if fused else deepspeed.runtime.engine.FusedAdam
    with patch("deepspeed.runtime.engine.FusedAdam", adam):
        return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def loss_of(model, seed):
    inputs = torch.randn(8, 16, generator=torch.Generator().manual_seed(seed))
    outputs = model(inputs.to(next(model.parameters()).dtype))
    return (outputs.float() - 1).square().mean()


def train(engine, steps, session=None):
    for _ in range(steps):
        engine.backward(loss_of(engine, dist.get_rank()))
        engine.step()
        if session is not None:
            session.step(samples=8)


def commit():
    model = network(seed=9).bfloat16()
    gm.align(model, "run")
    return weights(model)


def joins(config, algorithm=None):
    engine = engine_of(network(), **config)
    dtype = next(engine.parameters()).dtype
    other = network().to(dtype)
    for parameter in other.parameters():
        parameter.data *= -2
    if dist.get_rank() == 0:
        leave_lasting_run(gm.Session(other, "run", algorithm=algorithm))
    train(engine, 3)
    remainder = masters(engine) - weights(engine)
    assert remainder.any() or dtype == torch.float32
    with gm.Session(engine, "run") as session:
        assert torch.equal(weights(engine), weights(other))
        kept = masters(engine) == weights(other) + remainder
        assert kept.float().mean() > 0.99
        train(engine, 1, session)
        assert torch.allclose(weights(engine), weights(other), atol=1e-3)


@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_joining_moves_the_masters_as_far_as_the_parameters(on_ranks, name):
    on_ranks(joins, CONFIGURATIONS[name])


@each_stage
def test_slices_move_the_masters_too(on_ranks, config):
    on_ranks(joins, config, gm.DiLoCo.auto(cut_tensors=True))


def learns(config, algorithm):
    def gain(engine):
        untrained = network().bfloat16()
        with torch.no_grad():
            return sum(float(loss_of(untrained, seed) - loss_of(engine, seed)) for seed in (0, 1))

    alone = engine_of(network(), **config)
    train(alone, 100)
    engine = engine_of(network(), **config)
    with gm.Session(engine, "run", algorithm=algorithm) as session:
        train(engine, 100, session)
    share = gain(engine) / gain(alone)
    print(f"the node gains {share:.0%} of what the script gains alone", flush=True)
    assert share >= 1


@each_stage
@pytest.mark.parametrize("overlap_steps", [0, 1])
def test_one_node_learns_as_much_as_alone_at_a_rate_too_small_for_bfloat16(
    on_ranks, config, overlap_steps
):
    # In a warmup, the time that a step takes would decide at which steps the rounds are.
    run = gm.DiLoCo.auto(sync_every=10, sync_warmup=0, fragments=2, overlap_steps=overlap_steps)
    on_ranks(learns, config, run)


def shared_run():
    return gm.DiLoCo(sync_every=4, fragments=2, overlap_steps=1, quorum_size=2)


def plain_node(model, joined):
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    with gm.Session(model, "run", algorithm=shared_run(), learner_id="plain") as session:
        joined.wait()
        for _ in range(12):
            optimizer.zero_grad()
            loss_of(model, 0).backward()
            optimizer.step()
            session.step(samples=8)


def shares_a_run(config):
    engine = engine_of(network(), rate=0.02, **config)
    plain = network().bfloat16()
    before = loss_of(plain, 0).item()
    joined = threading.Barrier(2, timeout=120)
    with ThreadPoolExecutor() as pool:
        peer = pool.submit(plain_node, plain, joined) if dist.get_rank() == 0 else None
        with gm.Session(engine, "run", algorithm=shared_run()) as session:
            if peer is not None:
                joined.wait()
            for _ in range(12):
                train(engine, 1, session)
                assert torch.equal(masters(engine).bfloat16(), weights(engine))
    result = weights(engine)
    if peer is not None:
        peer.result()
        assert torch.equal(weights(plain), result)
    assert torch.equal(masters(engine).bfloat16(), commit())
    assert loss_of(engine, 0) < 0.7 * before


@each_stage
def test_an_engine_shares_a_run_with_a_plain_node(on_ranks, config):
    on_ranks(shares_a_run, config)


def resumes(config):
    options = {"algorithm": gm.DiLoCo(sync_every=1000, fragments=1), "learner_id": "a"}
    first = engine_of(network(), **config)
    with gm.Session(first, "run", **options) as session:
        train(first, 20, session)
        first.save_checkpoint("checkpoint")
        state = session.state_dict()
        train(first, 1, session)
        uninterrupted = masters(first)

    second = engine_of(network(seed=1), **config)
    second.load_checkpoint("checkpoint")
    with gm.Session(second, "run", **options) as session:
        session.load_state_dict(state)
        train(second, 1, session)
        same = torch.isclose(masters(second), uninterrupted, rtol=0, atol=1e-7)
        assert same.float().mean() > 0.99
    return second


def resumes_and_repairs(config):
    import deepspeed

    engine = resumes(config)
    for spoilt in (math.nan, math.inf, 1.2345e9):
        with deepspeed.zero.GatheredParameters(engine.parameters(), modifier_rank=0):
            for parameter in engine.parameters():
                parameter.data.fill_(spoilt)
                master = torch.full(parameter.shape, spoilt)
                deepspeed.utils.safe_set_full_fp32_param(parameter, master)
        gm.align(engine, "run")
        assert torch.equal(masters(engine), commit())


@pytest.mark.parametrize("stage", ["stage-2", "stage-3"])
def test_resuming_keeps_small_steps_and_a_commit_repairs_diverged_masters(on_ranks, stage):
    on_ranks(resumes_and_repairs, STAGES[stage])


def resumes_from_round_robin():
    reordered = engine_of(network(), zero={"round_robin_gradients": True}, **BF16)
    train(reordered, 2)
    reordered.save_checkpoint("checkpoint")
    engine = engine_of(network(seed=1), **BF16)
    engine.load_checkpoint("checkpoint")
    with gm.Session(engine, "run") as session:
        train(engine, 1, session)
        assert torch.allclose(weights(engine), weights(reordered), atol=3e-3)


def test_a_checkpoint_from_before_round_robin_was_turned_off_keeps_its_weights(on_ranks):
    on_ranks(resumes_from_round_robin)


def names_a_missing_attribute(stage, name):
    engine = engine_of(network(), zero={"stage": stage}, **BF16)
    for owner in (engine.optimizer, *engine.parameters()):
        vars(owner).pop(name, None)
    with pytest.raises(gm.GradientMailError, match=f"{name}.*tested with DeepSpeed"):
        gm.Session(engine, "run")
    assert not Path("run/manifest.json").exists()


@pytest.mark.parametrize(
    ("stage", "name"), [(0, "fp16_groups"), (2, "get_full_hp_param"), (3, "ds_shape")]
)
def test_a_renamed_attribute_is_refused_before_joining(on_ranks, stage, name):
    on_ranks(names_a_missing_attribute, stage, name)


def refuses():
    from deepspeed.moe.layer import MoE

    def refused(words, model, **options):
        with pytest.raises(ValueError, match=words):
            gm.Session(model, "run", **options)
        assert not Path("run/manifest.json").exists()

    engine = engine_of(network(), **BF16)
    refused("pass its engine", engine.module)
    refused("leave group out", engine, group=dist.new_subgroups(1)[0])

    reordered = engine_of(network(), zero={"round_robin_gradients": True})
    assert not torch.equal(masters(reordered), weights(reordered)), "the refusal can go"
    refused("round_robin_gradients", reordered)

    model = network()
    # Both ranks must raise in the same step, so no clock may decide when their rounds are due.
    by_steps = gm.DiLoCo(sync_every=4, fragments=1)
    early = gm.Session(model, f"early-{dist.get_rank()}", algorithm=by_steps)
    with pytest.raises(ValueError, match="initialize first"), early:
        train(engine_of(model), 30, early)

    sharded = engine_of(network(), zero={"stage": 3})
    refused("pass its engine", sharded.module)
    # DeepSpeed's own variants need a GPU.
    sharded.optimizer.__class__ = type("Variant", (type(sharded.optimizer),), {})
    refused("Variant is not supported", sharded)

    experts = MoE(16, nn.Linear(16, 16), num_experts=2, ep_size=2)
    refused("expert parallelism", engine_with_experts(experts))


def engine_with_experts(model):
    import deepspeed

    config = {
        "train_micro_batch_size_per_gpu": 8,
        "zero_optimization": {"stage": 2} | BUCKETS,
        "optimizer": {"type": "Adam", "params": {"torch_adam": True}},
    }
    return deepspeed.initialize(model=model, config=config)[0]


def test_an_engine_that_would_lose_commits_is_refused(on_ranks):
    on_ranks(refuses)
