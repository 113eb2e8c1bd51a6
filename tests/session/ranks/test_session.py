"""Everything that a session does, it does on every rank."""

import asyncio
import math
import signal
import time
import warnings
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from tests.backend.devices import simulated
from tests.session.ranks.launch import launched, on_ranks
from tests.session.ranks.models import (
    QUICK,
    Training,
    leases,
    lockstep,
    log,
    net,
    piece,
    records,
    values,
)
from tests.session.test_carry import Slow
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.placement_types import _StridedShard

import gradientmail as gm
from gradientmail import events
from gradientmail.core.learner.due import SnapshotTimer
from gradientmail.features.job.keys import stop_key
from gradientmail.patterns.barrier import Barrier
from gradientmail.patterns.shared_queue import shared_queue
from gradientmail.session.ranks.leader import steps_to_collective

AVERAGING = {"outer_lr": 1.0, "outer_momentum": 0.0}


def zeros():
    """Rows, columns, replicas, a scalar and an empty tensor."""
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    placed = [distribute_tensor(torch.zeros(3, 5), mesh, [Shard(dim)]) for dim in (0, 1)]
    placed.append(distribute_tensor(torch.zeros(2), mesh, [Replicate()]))
    return nn.ParameterList([*placed, torch.zeros(()), torch.zeros(0, 2)])


def count_up(model, session, **numbers):
    for parameter in model.parameters():
        piece(parameter).add_(1)
    session.step(samples=1, **numbers)
    time.sleep(0.001)


def carried(carry, overlap_steps, model=None):
    model = model or zeros()
    heard = []
    seen = []
    algorithm = lockstep(sync_every=16, overlap_steps=overlap_steps, **AVERAGING)
    options = QUICK | {"callbacks": [heard.append], "carry": carry, "group": dist.group.WORLD}
    with gm.Session(model, Slow(), algorithm=algorithm, **options) as session:
        while session.rounds_seen < 6:
            count_up(model, session)
            seen.append(session.rounds_seen)
            if len(seen) % 11 == 0:  # at any distance from the next meeting
                session.state_dict()
        found = values(model).tolist()
    return found, seen, sum(getattr(event, "steps_replaced", 0) for event in heard)


@pytest.mark.parametrize("overlap_steps", [None, 3])
@pytest.mark.one_case
def test_with_all_steps_carried_over_no_rank_loses_one(overlap_steps):
    (found, seen, late), other = on_ranks(2, carried, 1.0, overlap_steps)
    assert late > 0
    assert set(found) == {len(seen)}
    assert other[:2] == (found, seen)


def carried_beside_a_full_gpu():
    with simulated("cuda") as gpu:
        gpu.room = 0 if dist.get_rank() else math.inf
        return carried(1.0, 3, gpu.model(torch.zeros(3), torch.zeros(2, 2)))


@pytest.mark.full_size
def test_a_rank_whose_gpu_is_full_carries_over_like_the_others():
    (found, seen, late), other = on_ranks(2, carried_beside_a_full_gpu)
    assert late > 0
    assert set(found) == {len(seen)}
    assert other[:2] == (found, seen)


def half_carried():
    model = zeros()
    heard = []
    steps = 0
    algorithm = lockstep(
        sync_every=16, fragments=1, overlap_steps=3, momentum_warmup=0, **AVERAGING
    )
    options = QUICK | {"callbacks": [heard.append]}
    with gm.Session(model, Slow(), algorithm=algorithm, **options) as session:
        while session.rounds_seen < 4:
            count_up(model, session)
            steps += 1
        found = values(model).tolist()
        seen = session.rounds_seen
    aligned = [
        event for event in heard if isinstance(event, gm.events.Aligned) and event.round <= seen
    ]
    return found, steps, sum(event.steps_replaced for event in aligned)


@pytest.mark.full_size
def test_by_default_the_ranks_keep_half_of_the_late_steps():
    (found, steps, late), other = on_ranks(2, half_carried)
    assert late > 0
    assert set(found) == {steps - late / 2}
    assert other[:2] == (found, steps)


def saving_all_the_time():
    model = zeros()
    algorithm = lockstep(sync_every=16, fragments=1, overlap_steps=None)
    with (
        patch("gradientmail.session.ranks.leader.COLLECTIVE_SECONDS", 100.0),
        gm.Session(model, Slow(), algorithm=algorithm, **QUICK) as session,
    ):
        for _ in range(10_000):  # the commit takes real time
            count_up(model, session)
            session.state_dict()
            if session.rounds_seen >= 0:
                return True
    return False


@pytest.mark.full_size
def test_a_state_dict_after_every_step_does_not_put_off_commits():
    assert on_ranks(2, saving_all_the_time) == [True, True]


def warming_up_until_stopped(folder):
    model = zeros()
    steps = 0
    mine = {"algorithm": gm.DiLoCo(10_000, 2, sync_warmup=10)} if dist.get_rank() == 0 else {}
    with gm.Session(model, folder, lease_every=0.1, **mine, **QUICK) as session:
        asyncio.run(gm.FilesystemMailbox(folder).put_if_absent(stop_key("round", 7), b"{}"))
        while not session.stopping:
            count_up(model, session)
            steps += 1
    return steps, session.rounds_seen, session.algorithm, session.learner_id


@pytest.mark.full_size
def test_all_ranks_follow_the_warmup_and_stop_at_one_step(tmp_path):
    first, second = on_ranks(2, warming_up_until_stopped, tmp_path)
    assert first == second
    steps, rounds_seen, algorithm, _ = first
    assert rounds_seen >= 7
    assert steps < 8 * 5000
    assert algorithm.sync_every == 10_000


def measured(folder):
    model = zeros()
    rank = dist.get_rank()
    total = DTensor.from_local(torch.tensor(rank + 1.0), model[0].device_mesh, [Partial()])
    with gm.Session(model, folder, algorithm=lockstep(fragments=1), **QUICK) as session:
        for step in range(8):
            metrics = {f"only {rank}": step, "total": total}
            session.step(samples=3 * rank, loss=torch.tensor(10.0 * rank + step), metrics=metrics)
        for _ in range(3):
            session.step(samples=1, metrics={f"{rank} {i}": 1 for i in range(40)})
        with pytest.raises(ValueError, match="80 different metric names"):
            session.step(samples=1)


def test_samples_are_summed_and_metrics_averaged(tmp_path):
    on_ranks(2, measured, tmp_path)
    parts = [record["participants"][0] for record in records(tmp_path)]
    assert [(part["tokens"], dict(part["metrics"])) for part in parts] == [
        (12, {"loss": 5 + mean, "only 0": mean, "only 1": mean, "total": 3}) for mean in (1.5, 5.5)
    ]


def measured_in_bursts(folder):
    algorithm = lockstep(fragments=3, in_flight=3)
    with (
        patch.object(SnapshotTimer, "shares_step", lambda _, number: number % 3 > 0),
        gm.Session(zeros(), folder, algorithm=algorithm, **QUICK) as session,
    ):
        while session.rounds_seen < 5:
            session.step(samples=1, loss=10.0 * dist.get_rank())


@pytest.mark.full_size
def test_each_round_of_one_step_has_the_loss_of_all_ranks(tmp_path):
    on_ranks(2, measured_in_bursts, tmp_path)
    parts = [record["participants"][0] for record in records(tmp_path)[:6]]
    assert len({part["local_step"] for part in parts}) == 2
    assert [dict(part.get("metrics", ())) for part in parts] == [{"loss": 5}] * 6


def spoiled(folder):
    model = zeros()
    heard = []
    logged = log()

    def mend(event):
        if isinstance(event, events.ParametersNotFinite):
            heard.append((event.tensors, values(model).isfinite().all().item()))  # a collective

    options = QUICK | {"callbacks": [mend, events.log_events]}
    with gm.Session(model, folder, algorithm=lockstep(), **options) as session:
        if dist.get_rank():
            piece(model[1])[0, 0] = piece(model[3])[()] = math.nan
        while session.rounds_seen < 3:
            count_up(model, session)
    return heard, sum(isinstance(record.args[0], events.ParametersNotFinite) for record in logged)


def test_a_nan_on_one_rank_is_repaired_and_all_ranks_mend_their_optimizers(tmp_path):
    (heard, logged), other = on_ranks(2, spoiled, tmp_path)
    ((names, is_finite),) = heard
    assert "1" in names
    assert is_finite
    assert logged == 1
    assert other == (heard, 0)


def normed():
    model = net()
    model[1] = nn.BatchNorm1d(8)
    return model


def averaged(folder):
    training = Training("fsdp", normed())
    with training.session(folder, buffers="average") as session:
        training.train(session, 8)
    return training.model[1].running_mean


def test_all_ranks_end_with_the_committed_buffers(tmp_path):
    found = on_ranks(2, averaged, tmp_path)
    model = normed()
    gm.align(model, tmp_path, buffers="average")
    assert model[1].running_mean.abs().min() > 0
    assert all(torch.equal(mean, model[1].running_mean) for mean in found)


def taught(kind):
    model = net()
    model[0].requires_grad_(False)
    model.register_buffer("count", torch.zeros((), dtype=torch.int64))
    return Training(kind, model)


def teaching(kind, folder):
    training = taught(kind)
    inner = getattr(training.model, "module", training.model)

    def change():
        piece(inner[0].weight).add_(1)
        inner.count += 1

    with training.session(folder, lockstep(flush_on_close=True)) as session:
        training.train(session, 5, change)
    late = taught(kind)
    late.session(folder, lockstep(flush_on_close=True)).close()
    return values(training.model).tolist(), values(late.model).tolist()


@pytest.mark.parametrize("kind", ["fsdp", "ddp"])
@pytest.mark.one_case
def test_the_state_of_all_ranks_is_in_the_run(kind, tmp_path):
    found = on_ranks(2, teaching, kind, tmp_path)
    gm.align(model := taught("plain").model, tmp_path)
    torch.testing.assert_close(model[0].weight, net()[0].weight.detach() + 5)
    assert model.count == 5
    assert found == [(values(model).tolist(),) * 2] * 2


def recovering(folder):
    with warnings.catch_warnings(action="ignore"):  # it imports TorchScript
        from torch.distributed.optim import ZeroRedundancyOptimizer

    model = nn.parallel.DistributedDataParallel(net())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)
    heard = []
    options = QUICK | {"callbacks": [heard.append], "algorithm": lockstep()}
    with gm.Session(model, folder, optimizer=optimizer, **options) as session:
        for step in session.steps(24, every=()):
            for weight in model.parameters():
                weight.grad = torch.full_like(weight, math.nan if step == 5 else 1.0)
            optimizer.step()
    return [event.resets_state for event in heard if isinstance(event, events.ParametersNotFinite)]


@pytest.mark.full_size
def test_a_zero_redundancy_optimizer_recovers_from_a_nan(tmp_path):
    assert on_ranks(2, recovering, tmp_path) == [[True]] * 2


def adapted(seed, *, is_base):
    model = net(seed).requires_grad_(not is_base)
    model[0].requires_grad_(False)
    model[4].requires_grad_(True)
    model.register_buffer("features", torch.randn(4))
    return model


def frozen_after_joining(kind, seed, is_base, folder):
    training = Training(kind, adapted(seed, is_base=is_base))
    try:
        with training.session(folder, restart=True) as session:
            training.train(session, 4)
    except (gm.RunConfigMismatch, gm.SessionClosed):
        return "refused"
    weight = training.model[0].weight
    whole = weight.full_tensor() if isinstance(weight, DTensor) else weight
    return whole.tolist(), training.model.features.tolist()


def joining_in_turn(folder):
    """A sharded node creates two runs, and others join them."""
    return [
        frozen_after_joining(kind, seed, is_base, folder / str(is_base))
        for is_base in (True, False)
        for kind, seed in (("fsdp", 0), ("tp", 0), ("fsdp", 1))
    ]


def test_sharded_nodes_are_refused_for_another_base_and_load_other_frozen_weights(tmp_path):
    first, second = on_ranks(2, joining_in_turn, tmp_path)
    expected = frozen_after_joining("plain", 0, True, tmp_path / "True")
    assert first == second == [expected, expected, "refused", expected, expected, expected]
    assert frozen_after_joining("plain", 1, True, tmp_path / "True") == "refused"
    assert frozen_after_joining("plain", 1, False, tmp_path / "False") == expected
    assert "2.weight" in (tmp_path / "True/manifest.json").read_text()


def offloaded(folder):
    training = Training("fsdp")
    session = training.session(folder, lockstep(flush_on_close=True))
    training.train(session, 3)
    training.model.to("meta")
    with pytest.raises(ValueError) as raised:
        session.close()
    return str(raised.value)


@pytest.mark.full_size
def test_shards_that_move_to_meta_before_close_are_named(tmp_path):
    assert all("offloaded" in message for message in on_ranks(2, offloaded, tmp_path))


def many_tensors(folder):
    mesh = init_device_mesh("cpu", (2,))
    numbers = torch.arange(6.0).view(2, 3)
    kinds = [(numbers.bfloat16(), Shard(1)), (numbers.half(), Shard(0))] * 30
    placed = (distribute_tensor(x.clone(), mesh, [how], src_data_rank=None) for x, how in kinds)
    model = nn.ParameterDict({f"{i:0200}": tensor for i, tensor in enumerate(placed)})
    with torch.inference_mode():
        session = gm.Session(model, folder, algorithm=lockstep(fragments=1, **AVERAGING), **QUICK)
    with session:
        for _ in range(5):
            count_up(model, session)
    return values(model).tolist()


@pytest.mark.full_size
def test_ranks_exchange_half_precision_and_messages_longer_than_a_frame(tmp_path):
    assert on_ranks(2, many_tensors, tmp_path) == [[4, 5, 6, 7, 8, 9] * 60] * 2


def in_two_groups(folder):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "shard"))["shard"]
    with gm.Session(fully_shard(net(dist.get_rank() // 2), mesh=mesh), folder, **QUICK) as session:
        dist.barrier()
        return session.learner_id, values(session._lifecycle.model).tolist()


@pytest.mark.full_size
def test_a_subgroup_of_the_ranks_can_be_a_node(tmp_path):
    names, parameters = zip(*on_ranks(4, in_two_groups, tmp_path), strict=True)
    assert names[0] == names[1] != names[2] == names[3]
    assert all(vector == parameters[0] for vector in parameters)


def sharing_work(folder):
    with Training("ddp").session(folder) as session:
        node = {"mailbox": gm.FilesystemMailbox(folder), "learner_id": session.learner_id}
        arrived = Barrier(**node).wait("start", parties=1)
        with shared_queue({str(i): i for i in range(8)}, load=int, **node) as units:
            return len(arrived), list(units)


def test_the_ranks_count_once_at_a_barrier_and_get_the_same_units_of_work(tmp_path):
    assert on_ranks(2, sharing_work, tmp_path) == [(1, list(range(8)))] * 2


def signalled(folder, rank):
    model = zeros()
    steps = 0
    with gm.Session(model, folder, stop_on=[signal.SIGTERM], carry=1.0, **QUICK) as session:
        while not session.stopping:
            count_up(model, session)
            steps += 1
            if (dist.get_rank(), steps) == (rank, 5):
                signal.raise_signal(signal.SIGTERM)
    return steps, session.stop_signal


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.one_case
def test_a_signal_at_any_rank_stops_all_at_the_same_step(tmp_path, rank):
    first, second = on_ranks(2, signalled, tmp_path, rank)
    assert first == second == (first[0], signal.SIGTERM)


def one_is_slow(folder):
    """The others leave on the error before it has read about it."""
    with gm.Session(zeros(), folder, **QUICK) as session:
        channel = session._worker._rank.link.training
        if dist.get_rank() == 2:
            receive = channel.receive
            channel.receive = lambda awaited: time.sleep(1.2) or receive(awaited)
        session.load_state_dict({})


@pytest.mark.full_size
def test_an_error_reaches_a_slow_rank_as_itself(tmp_path):
    with launched(3, one_is_slow, tmp_path) as launch:
        assert [type(outcome) for outcome in launch.outcomes()] == [ValueError] * 3


def without_a_group(folder):
    model = Training("ddp").model
    with pytest.raises(ValueError, match=r"group=torch\.distributed\.group\.WORLD"):
        gm.Session(model, folder, **QUICK)
    with gm.Session(net(), folder, **QUICK) as session:
        return session.learner_id


def test_without_a_group_a_process_is_a_node_and_ddp_is_refused(tmp_path):
    first, second = on_ranks(2, without_a_group, tmp_path)
    assert first != second


def refused(folder):
    from torch.distributed.pipelining import PipelineStage

    rank = dist.get_rank()
    world = dist.group.WORLD
    cpu = torch.device("cpu")
    mesh = init_device_mesh("cpu", (2,))
    stages = init_device_mesh("cpu", (2, 1), mesh_dim_names=("pp", "dp"))

    def placed(how):
        whole = {"shape": (4,) if how.is_partial() else (8,), "stride": (1,)}
        return nn.ParameterList([DTensor.from_local(torch.ones(4), mesh, [how], **whole)])

    def check(kind, words, model, mailbox=folder, **options):
        with pytest.raises(kind, match=words):
            gm.Session(model, mailbox, **QUICK | {"group": world} | options)

    check(ValueError, "FSDP1.*fully_shard", FullyShardedDataParallel(net(), device_id=cpu))
    for original in (False, True):
        root = FullyShardedDataParallel(net(), device_id=cpu, use_orig_params=original)
        check(ValueError, "FSDP1.*fully_shard", root.module)
    check(ValueError, "partial placement.*Shard or Replicate", placed(Partial()))
    check(ValueError, "interleave", placed(_StridedShard(0, split_factor=2)))
    check(ValueError, "Pipeline stages.*fully_shard", PipelineStage(net(), rank, 2, cpu))
    check(ValueError, "Pipeline stages", fully_shard(net(), mesh=stages["dp"]), group=None)
    check(ValueError, "rank 1 does not.*Pipeline stages", net()[2:] if rank else net()[:2])
    check(ValueError, "of the 15 elements.*leave group out", zeros(), group=stages.get_group("dp"))
    check(ValueError, "(?s)float64.*raised on rank 1", net().double() if rank else net())
    check(TypeError, "group must be a process group", net(), group=mesh)
    check(TypeError, "group is for a torch.nn.Module", {"w": torch.ones(1).numpy()})
    check(TypeError, "mailbox must be", net(), 3)
    model = zeros()
    with gm.Session(model, folder, algorithm=lockstep(), **QUICK) as first:
        first.state_dict()  # or the run would count as a failed attempt
    check(gm.RunConfigMismatch, "sync_every", model, algorithm=lockstep(sync_every=5))
    check(gm.SchemaMismatch, "not in the run", net())

    def steps(samples, change):
        with gm.Session(model, folder, **QUICK) as session:
            change()
            for _ in range(4):
                session.step(samples=samples)

    with pytest.raises(ValueError, match="0 on all ranks"):
        steps(0, lambda: None)
    with pytest.raises(ValueError, match="'0' was frozen"):
        steps(1, lambda: model[0].requires_grad_(rank == 0))


@pytest.mark.full_size
def test_refusals_reach_every_rank_with_their_messages(tmp_path):
    on_ranks(2, refused, tmp_path)
    assert not leases(tmp_path)


@pytest.mark.parametrize(
    ("due_in", "gap", "step_seconds", "steps"),
    [
        (50, 100, 0.02, 5),
        (2, 100, 0.02, 2),
        (math.inf, 12, 0.001, 3),
        (9, 3, 0.1, 1),
        (9, 99, 0, 1),
    ],
)
def test_the_steps_until_the_ranks_meet_follow_the_due_step_and_the_step_time(
    due_in, gap, step_seconds, steps
):
    assert steps_to_collective(due_in, gap, step_seconds) == steps
