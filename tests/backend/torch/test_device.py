"""Rounds on a CUDA device whose streams run as late as they may. Any missing wait gives NaN."""

import asyncio
import gc
import logging
import threading
import time
from collections import Counter
from contextlib import ExitStack
from unittest.mock import patch

import numpy as np
import pytest
import torch
from tests.backend.contract.arithmetic import BackendArithmetic
from tests.backend.contract.formats import BackendFormats
from tests.backend.contract.limits import BackendRange
from tests.backend.contract.sums import BackendSums
from tests.backend.late_gpu import OnLateGpu, simulated_late
from tests.session.models import QUICK, Keeping
from torch import nn

import gradientmail as gm
from gradientmail.algorithm.merging.spectral import flatten
from gradientmail.arithmetic.agreement import Agreement
from gradientmail.arithmetic.numpy.host import HOST_DEVICE
from gradientmail.arithmetic.operations import sum_of_squares
from gradientmail.arithmetic.stored import Stored
from gradientmail.backend import NumpyBackend, TorchDeviceBackend
from gradientmail.backend.torch import model as torch_model
from gradientmail.backend.torch.cuda import Reading
from gradientmail.backend.torch.device import CudaDevice
from gradientmail.verification import verify

ALGORITHM = gm.DiLoCo(
    sync_every=4,
    fragments=2,
    overlap_steps=1,
    quorum_size=2,
    sync_warmup=0,
    merge=gm.Spectral(),
    delta_dtype="F4",
    commit_dtype="F4",
    keep_every=1,
)


@pytest.fixture
def gpu(monkeypatch):
    """The device, which computes chunks of any size, and counts them by thread in ``chunks``."""
    monkeypatch.setattr(CudaDevice, "least_size", 0)
    put = CudaDevice.put
    with simulated_late() as gpu:
        gpu.chunks = Counter()

        def counted(*arguments):
            gpu.chunks[threading.current_thread()] += 1
            return put(*arguments)

        monkeypatch.setattr(CudaDevice, "put", counted)
        yield gpu
        gc.collect()  # what waits for the device when it is freed must do so here


@pytest.mark.one_case
class TestContract(BackendArithmetic, BackendFormats, BackendSums, BackendRange):
    @pytest.fixture(autouse=True)
    def _backend(self, gpu):
        self.backend = TorchDeviceBackend()
        self.backend.device._agreement = Agreement.FULL  # or the host would hide a fault

    def make_backend(self):
        return self.backend


@pytest.mark.parametrize("shape", [(64, 64), (200, 70), (10, 150)])
def test_a_matrix_is_flattened_as_on_the_host(gpu, shape):
    matrix = np.random.default_rng(0).standard_normal(shape, np.float32)
    matrix /= 2 * np.linalg.norm(matrix)
    results = [matrix.copy(), matrix.copy()]
    for device, values in zip((TorchDeviceBackend().device, HOST_DEVICE), results, strict=True):
        flatten(device, Stored("F32", values.size, values.data.cast("B")), shape, bound=2)
    assert gpu.chunks
    assert np.linalg.norm(results[0] - results[1]) < 1e-5 < np.linalg.norm(results[1] - matrix)


def net(device):
    """A model with an embedding of sparse rows, matrices, and statistics."""
    torch.manual_seed(0)
    layers = nn.Embedding(80, 4), nn.Linear(4, 70), nn.BatchNorm1d(70), nn.Linear(70, 3)
    return nn.Sequential(*layers).to(device)


def drift(model, seed):
    """Change the model as a step would, without waiting for its device."""
    draw = torch.Generator().manual_seed(seed)
    for tensor in model.state_dict().values():
        change = torch.rand(tensor.shape, generator=draw) / 10
        if tensor.shape == (80, 4):
            change[seed % 2 :: 3] = 0
        change = change if tensor.is_floating_point() else torch.ones((), dtype=tensor.dtype)
        tensor.add_(change.to(tensor.device, non_blocking=True))


def train(*nodes, steps=13):
    """Let nodes, each a model and its options, take turns. Return the mailbox and their weights."""
    mailbox = Keeping()
    with ExitStack() as stack:
        sessions = [
            stack.enter_context(
                gm.Session(model, mailbox, algorithm=ALGORITHM, learner_id=f"n{n}", **QUICK, **own)
            )
            for n, (model, own) in enumerate(nodes)
        ]
        for step in range(steps):
            for number, ((model, _), session) in enumerate(zip(nodes, sessions, strict=True)):
                drift(model, 2 * step + number)
                session.step(samples=1)
    weights = [
        torch.cat([p.data.cpu().flatten() for p in model.parameters()]) for model, _ in nodes
    ]
    return mailbox, weights


@pytest.mark.parametrize("devices", [("cuda", "cpu"), ("cpu", "cuda")], ids="-".join)
def test_nodes_on_different_devices_agree_and_the_host_verifies_them(gpu, devices, caplog):
    caplog.set_level(logging.INFO)
    mailbox, (first, second) = train(*((net(device), {}) for device in devices))
    _, (expected, _) = train((net("cpu"), {}), (net("cpu"), {}))
    assert torch.equal(first, second)
    assert (first - expected).norm() < 0.01 * expected.norm()
    report = asyncio.run(verify(mailbox, backend=NumpyBackend()))
    assert (report.violations, report.recomputed > 0) == ((), True)
    assert "rounds are computed on cuda:0" in caplog.text
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    [(thread, chunks)] = gpu.chunks.items()
    assert (thread is threading.main_thread(), chunks > 50) == (False, True)


@pytest.mark.parametrize("options", [{"backend": NumpyBackend()}, {"stage_on_device": False}])
def test_a_node_can_keep_its_rounds_off_its_gpu(gpu, options):
    _, (first, second) = train((net("cuda"), options), (net("cpu"), {}))
    assert torch.equal(first, second)
    assert not gpu.chunks


def test_a_model_on_the_cpu_can_have_its_rounds_computed_on_a_gpu(gpu):
    _, (first, second) = train((net("cpu"), {"backend": TorchDeviceBackend()}), (net("cpu"), {}))
    assert torch.equal(first, second)
    assert gpu.chunks.total() > 50


def test_a_gpu_that_is_nearly_full_is_left_to_the_training(gpu, caplog):
    caplog.set_level(logging.INFO)
    gpu.free = 2**29
    _, (first, second) = train((net("cuda"), {}), (net("cpu"), {}))
    assert torch.equal(first, second)
    assert not gpu.chunks
    assert caplog.text.count("has only 512 MiB to spare") == 1


def test_an_allocator_without_statistics_keeps_its_gpu(gpu, caplog):
    """That is any of PyTorch's pluggable allocators."""
    caplog.set_level(logging.INFO)
    failure = RuntimeError("it does not yet support getDeviceStats")
    with patch.object(torch.cuda, "memory_stats_as_nested_dict", side_effect=failure):
        _, (first, second) = train((net("cuda"), {}), (net("cpu"), {}))
    assert torch.equal(first, second)
    assert not gpu.chunks
    assert caplog.text.count("getDeviceStats") == 1


def test_results_reach_the_host_if_no_memory_can_be_pinned(gpu, monkeypatch):
    to_host = OnLateGpu.cpu

    def unpinned(tensor, non_blocking=False):
        if non_blocking:
            raise RuntimeError("CUDA error: out of memory")
        return to_host(tensor)

    monkeypatch.setattr(OnLateGpu, "cpu", unpinned)
    assert float(Reading(torch.full((), 3.0, device="cuda"))) == 3
    device = TorchDeviceBackend().device
    assert sum_of_squares(device, Stored("F32", 4, np.ones(4, "f4").data.cast("B"))) == 4
    assert gpu.chunks


def test_a_tensor_with_huge_rows_is_loaded_in_small_chunks():
    experts = torch.empty((8, 4096, 14336), device="meta")
    sizes = [chunk.numel() for [chunk] in torch_model._chunks([experts])]
    assert (sum(sizes), max(sizes) <= torch_model.GPU_CHUNK) == (experts.numel(), True)


def test_after_the_first_steps_no_step_waits_for_the_gpu(gpu, tmp_path):
    """Not for copies of the weights in the optimizer, the loss, a scaler's verdict or the state."""
    models = [net("cuda"), net("cuda")]
    optimizers = [
        torch.optim.SGD(model.parameters(), 0.0, momentum=0.9, fused=True) for model in models
    ]
    algorithm = gm.DiLoCo(sync_every=4, fragments=2, sync_warmup=0)
    with ExitStack() as stack:
        sessions = [
            stack.enter_context(
                gm.Session(model, tmp_path, algorithm=algorithm, learner_id=name, **QUICK)
            )
            for name, model in zip("ab", models, strict=True)
        ]
        for model, optimizer in zip(models, optimizers, strict=True):
            optimizer.found_inf = torch.zeros(()).to("cuda")
            for parameter in model.parameters():
                parameter.grad = torch.ones(parameter.shape).to("cuda")
        step = 0
        for last_round in 12, 36:
            gpu.waits.clear()
            while min(session.rounds_seen for session in sessions) < last_round:
                for model, optimizer, session in zip(models, optimizers, sessions, strict=True):
                    gpu.default_stream.mark()  # the step is still running when the next begins
                    drift(model, step)
                    optimizer.step()
                    session.step(samples=1, loss=optimizer.found_inf)
                step += 1
                time.sleep(0.005)
        assert gpu.waits == []
    counts = [int(model[2].num_batches_tracked.cpu()) for model in models]
    assert counts[0] == counts[1] > step / 2


def test_a_missing_device_is_named(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(ValueError, match="'cuda:3'"):
        TorchDeviceBackend("cuda:3")
