"""Models on GPUs that behave as PyTorch's sources say."""

import json
import math
import threading

import pytest
import torch
from tests.backend.devices import simulated
from tests.session.models import QUICK

import gradientmail as gm
from gradientmail.backend import TorchBackend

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
    return {value for one in model for value in one.cpu().flatten().tolist()}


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
        model, loss = gpu.model(torch.zeros(4), torch.zeros(4)), torch.tensor(2.5).to(kind)
        with gm.Session(model, tmp_path, algorithm=CARRYING, **QUICK) as session:
            count_up(model, session, 5, loss=loss)
    records = [json.loads(path.read_bytes()) for path in tmp_path.glob("rounds/*.json")]
    means = [dict(one["participants"][0]["metrics"]) for one in records]
    assert means == [{"loss": 2.5}] * 2
    assert gpu.threads == {threading.current_thread()}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_mps_copies_a_16_bit_tensor_that_follows_one_of_odd_length(dtype):
    mailbox, tensors = gm.MemoryMailbox(), [torch.arange(n).to(dtype) for n in (3, 4, 1, 6)]
    with simulated("mps") as gpu:
        gm.Session(gpu.model(*tensors), mailbox, algorithm=gm.DiLoCo(fragments=1)).close()
    loaded = torch.nn.ParameterList(map(torch.zeros_like, tensors))
    gm.align(loaded, mailbox)
    assert [one.tolist() for one in loaded] == [one.tolist() for one in tensors]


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
            assert parameters.carry_over(parameters.stage(commit), parameters.stage(origin), 0.3)
            gpu.room = room * own["0"].nbytes
        for name, one, other in zip(own, roomy, full, strict=True):
            assert torch.equal(one.cpu(), other.cpu())
            assert torch.equal(one.cpu(), commit[name] + 0.3 * (own[name] - origin[name]))


def test_what_waits_on_the_host_goes_to_the_device_tensor_by_tensor():
    own, commit, origin = ({name: torch.full((50,), x) for name in "012"} for x in (5.0, 9.0, 1.0))
    with simulated("cuda") as gpu:
        model = gpu.model(*own.values())
        parameters = TorchBackend().bind(model)
        waiting = [parameters.stage_on_host(one) for one in (commit, origin)]
        assert gpu.most == 0
        assert parameters.carry_over(*waiting, 0.5)
        assert (values(model), gpu.most) == ({11}, 2 * own["0"].nbytes)


def large(gpu):
    """Each payload is a little over a power of two, as with layers of 1024 by 1024."""
    return gpu.model(*(torch.zeros(2**16) for _ in range(2)))


def test_memory_is_pinned_without_a_context_on_another_gpu():
    with simulated("cuda") as gpu:
        model = large(gpu)
        with gm.Session(model, gm.MemoryMailbox(), algorithm=CARRYING, **QUICK) as session:
            count_up(model, session, 5)
    assert gpu.contexts == {gpu.device.index}


@pytest.mark.parametrize("pinnable", [0, 2**20])
def test_where_pinning_is_limited_a_node_warns_once_and_trains(pinnable, caplog):
    with simulated("cuda") as gpu:
        model, gpu.pinnable = large(gpu), pinnable
        with gm.Session(model, gm.MemoryMailbox(), algorithm=CARRYING, carry=1, **QUICK) as session:
            count_up(model, session, 9)
            assert values(model) == {9}
    assert gpu.pinned == pinnable
    (warning,) = (one.getMessage() for one in caplog.records if one.levelname == "WARNING")
    assert "CUDA error: out of memory" in warning
