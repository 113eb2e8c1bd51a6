"""Models on GPUs that behave as PyTorch's sources say."""

import json
import math
import threading
import time
from dataclasses import replace
from unittest.mock import patch

import pytest
import torch
from tests.backend.devices import simulated
from tests.session.models import QUICK, Events

import gradientmail as gm
from gradientmail.backend import TorchBackend
from gradientmail.events import MemoryPlanned
from gradientmail.features.scratch import budget, device_memory

KINDS = ["cuda", "mps", "xpu"]
CARRYING = gm.DiLoCo(
    sync_every=4, fragments=2, overlap_steps=1, outer_lr=1.0, outer_momentum=0.0, sync_warmup=0
)
"""A commit is a lone node's snapshot, and arrives one step later."""


def count_up(model, session, steps, **numbers):
    for _ in range(steps):
        for parameter in model:
            parameter.data.add_(1)
        session.step(samples=1, **numbers)


def values(model):
    return {value for parameter in model for value in parameter.cpu().flatten().tolist()}


@pytest.mark.parametrize("kind", KINDS)
def test_carry_keeps_the_late_steps(kind):
    with simulated(kind) as gpu:
        model = gpu.model(torch.zeros(4), torch.zeros(2, 3))
        with gm.Session(model, gm.MemoryMailbox(), algorithm=CARRYING, carry=1, **QUICK) as session:
            count_up(model, session, 9)
            assert (session.rounds_seen, values(model)) == (3, {9})


@pytest.mark.parametrize("kind", ["mps", "xpu"])
def test_only_the_training_thread_touches_a_device_other_than_cuda(kind, tmp_path):
    with simulated(kind) as gpu:
        model = gpu.model(torch.zeros(4), torch.zeros(4))
        loss = torch.tensor(2.5).to(kind)
        with gm.Session(model, tmp_path, algorithm=CARRYING, **QUICK) as session:
            count_up(model, session, 5, loss=loss)
    records = [json.loads(path.read_bytes()) for path in tmp_path.glob("rounds/*.json")]
    means = [dict(record["participants"][0]["metrics"]) for record in records]
    assert means == [{"loss": 2.5}] * 2
    assert gpu.threads == {threading.current_thread()}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_mps_copies_a_16_bit_tensor_that_follows_one_of_odd_length(dtype):
    mailbox = gm.MemoryMailbox()
    tensors = [torch.arange(n).to(dtype) for n in (3, 4, 1, 6)]
    with simulated("mps") as gpu:
        gm.Session(gpu.model(*tensors), mailbox, algorithm=gm.DiLoCo(fragments=1)).close()
    loaded = torch.nn.ParameterList(map(torch.zeros_like, tensors))
    gm.align(loaded, mailbox)
    assert [tensor.tolist() for tensor in loaded] == [tensor.tolist() for tensor in tensors]


@pytest.mark.parametrize("kind", KINDS)
def test_nan_and_infinity_are_found(kind):
    rows = [1.0, math.nan], [3e38, -3e38], [-math.inf, 0.0], []
    with simulated(kind) as gpu:
        assert TorchBackend().bind(gpu.model(*map(torch.tensor, rows))).not_finite() == ["0", "2"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("room", [0, 1, 2, 3, 5])
def test_carry_gives_the_same_bits_with_room_for_any_number_of_tensors(dtype, room):
    """Replicas must stay equal, although their devices are not equally full."""
    torch.manual_seed(0)
    own, commit, origin = ({name: torch.randn(500).to(dtype) for name in "012"} for _ in range(3))
    with simulated("cuda") as gpu:
        roomy, full = (gpu.model(*own.values()) for _ in range(2))
        for model in (roomy, full):
            parameters = TorchBackend().bind(model)
            parameters.use_free_memory()
            assert parameters.carry_over(parameters.stage(commit), parameters.stage(origin), 0.3)
            gpu.room = room * own["0"].nbytes
        for name, with_room, other in zip(own, roomy, full, strict=True):
            assert torch.equal(with_room.cpu(), other.cpu())
            exact = commit[name].float() + 0.3 * (own[name].float() - origin[name].float())
            assert torch.equal(with_room.cpu(), exact.to(dtype))


def test_a_commit_staged_on_the_host_goes_to_the_device_tensor_by_tensor():
    own, commit, origin = ({name: torch.full((50,), x) for name in "012"} for x in (5.0, 9.0, 1.0))
    with simulated("cuda") as gpu:
        model = gpu.model(*own.values())
        parameters = TorchBackend().bind(model)
        waiting = [parameters.stage_on_host(arrays) for arrays in (commit, origin)]
        assert gpu.most == 0
        assert parameters.carry_over(*waiting, 0.5)
        assert (values(model), gpu.most) == ({11}, 2 * own["0"].nbytes)


def paused(folder, group=None):
    """Rounds of all four fragments pass a node by, after it has made one step.

    Returns the peak on its GPU in the pause and in the next step, in fragments, and its values.
    """
    algorithm = replace(CARRYING, sync_every=8, fragments=4)
    with simulated("cuda") as gpu, patch.object(device_memory, "FIRST_STEPS", 1):
        model = gpu.model(*(torch.zeros(100) for _ in range(4)))
        with gm.Session(
            model, folder, algorithm=algorithm, carry=1, group=group, **QUICK
        ) as session:
            count_up(model, session, 1)
            gpu.most = gpu.held
            if group is None or not group.rank():
                others = torch.nn.ParameterList(torch.zeros(100) for _ in range(4))
                with gm.Session(others, folder, learner_id="busy", carry=1, **QUICK) as busy:
                    count_up(others, busy, 9)
                host = session._worker
                while len(host.shared_state.arrivals) < 4:
                    time.sleep(0.01)
            if group is not None:
                torch.distributed.barrier(group)
            in_pause = gpu.most
            count_up(model, session, 1)
            return in_pause / 400, gpu.most / 400, values(model)


def test_a_paused_node_holds_one_commit_and_its_origin_on_the_gpu(tmp_path):
    assert paused(tmp_path) == (2, 2, {4, 6, 8, 10})


def filling_the_gpu(group=None, *, first_steps=1, free=2**36, **options):
    """Trains with a pass that needs all free memory of the GPU, while a commit has arrived.

    Returns the session's own peak on the GPU, in tensors, and the model's values.
    """
    tensor = torch.zeros(100)
    options |= QUICK | {"algorithm": CARRYING, "carry": 1, "group": group}
    with simulated("cuda") as gpu, patch.object(device_memory, "FIRST_STEPS", first_steps):
        gpu.free = free
        model = gpu.model(*[tensor] * 8)
        gpu.room = 8 * tensor.nbytes
        with gm.Session(model, gm.MemoryMailbox(), **options) as session:
            count_up(model, session, 2)
            if group is None or not group.rank():
                host = session._worker
                while not host.shared_state.arrivals:
                    time.sleep(0.01)
            if group is not None:
                torch.distributed.barrier(group)
            before_the_pass = gpu.most
            tensor.repeat(8).to("cuda")
            gpu.most = before_the_pass
            count_up(model, session, 7)
            found = values(model)
        return gpu.most / tensor.nbytes, found


def test_a_job_that_just_fits_its_gpu_trains_if_nothing_is_staged_there():
    with pytest.raises(torch.cuda.OutOfMemoryError):
        filling_the_gpu()
    assert filling_the_gpu(stage_on_device=False) == (2, {9})


def test_a_gpu_whose_steps_leave_little_free_is_not_used():
    assert filling_the_gpu(free=2**29) == (2, {9})


def test_the_first_steps_have_all_of_the_gpu():
    _, found = filling_the_gpu(first_steps=device_memory.FIRST_STEPS)
    assert found == {9}


def test_stage_on_device_is_true_or_false():
    with pytest.raises(TypeError, match="stage_on_device must be True or False, not 'no'"):
        filling_the_gpu(stage_on_device="no")


def large(gpu):
    """Each payload and each accumulator is a little over a power of two."""
    return gpu.model(*(torch.zeros(2**16 + 8) for _ in range(2)))


def test_memory_is_pinned_without_a_context_on_another_gpu():
    with simulated("cuda") as gpu:
        model = large(gpu)
        with gm.Session(model, gm.MemoryMailbox(), algorithm=CARRYING, **QUICK) as session:
            count_up(model, session, 5)
    assert gpu.contexts == {gpu.device.index}


@pytest.mark.parametrize("pinnable", [0, 2**20])
def test_where_pinning_is_limited_a_node_warns_once_and_trains(pinnable, caplog):
    with simulated("cuda") as gpu:
        model = large(gpu)
        gpu.pinnable = pinnable
        with gm.Session(model, gm.MemoryMailbox(), algorithm=CARRYING, carry=1, **QUICK) as session:
            count_up(model, session, 9)
            assert values(model) == {9}
    assert gpu.pinned == pinnable
    (warning,) = (record.getMessage() for record in caplog.records if record.levelname == "WARNING")
    assert "CUDA error: out of memory" in warning


@pytest.mark.parametrize("scratch", [False, True])
@pytest.mark.one_case
def test_the_estimate_of_memory_covers_pinned_memory(scratch, tmp_path, monkeypatch):
    monkeypatch.setattr(budget, "REPORTED_FROM", 0)
    monkeypatch.setattr("gradientmail.core.syncer.memory.HELD_BYTES", 0)
    monkeypatch.setattr(budget, "STAGING", 0)  # which is not pinned
    plans = {}
    for kind in ("mps", "cuda"):
        heard = Events()
        folder = tmp_path / "scratch" if scratch else None
        options = QUICK | {"algorithm": CARRYING, "callbacks": [heard], "scratch": folder}
        with simulated(kind) as gpu:
            model = large(gpu)
            with gm.Session(model, tmp_path / kind, **options) as session:
                count_up(model, session, 13)
        (plans[kind],) = heard.of(MemoryPlanned)
    pinned = plans["cuda"]
    plain = plans["mps"]
    assert pinned.closer_bytes == pytest.approx(2 * plain.closer_bytes, rel=0.01)
    assert pinned.follower_bytes == pytest.approx(2 * plain.follower_bytes, rel=0.01)
    assert pinned.scratch_bytes == plain.scratch_bytes
    assert 0 < gpu.pinned <= pinned.closer_bytes
