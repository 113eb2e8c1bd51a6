"""Copies to and from a CUDA device whose streams run as late as they may."""

import gc
import weakref

import pytest
import torch
from tests.backend.devices import simulated
from tests.backend.late_gpu import DEVICE, simulated_late

from gradientmail.backend import TorchBackend
from gradientmail.backend.torch import cuda_copies
from gradientmail.backend.torch.cuda_copies import DeviceCopies

with_and_without_room = pytest.mark.parametrize("has_room", [True, False])


@pytest.fixture
def gpu():
    with simulated_late() as gpu:
        gpu.default_stream.mark()  # it is busy, and stays so until something waits for it
        yield gpu
        gc.collect()  # what waits for the device when it is freed must do so here


def copies_with(*, has_room):
    copies = DeviceCopies(DEVICE)
    copies.room.is_open = has_room
    copies.room.look()
    return copies


def on_gpu(values):
    return torch.tensor(values).to(DEVICE, non_blocking=True)


def bound(gpu, values, *, has_room=True):
    model = torch.nn.ParameterDict({"w": torch.tensor(values).to(DEVICE)})
    gpu.default_stream.mark()
    parameters = TorchBackend().bind(model)
    if has_room:
        parameters.use_free_memory()
    return model["w"].data, parameters


@with_and_without_room
def test_a_download_has_the_values_between_two_steps(gpu, has_room):
    copies = copies_with(has_room=has_room)
    parameter = on_gpu([0.0] * 3)
    hosts = [torch.full((3,), torch.nan) for _ in range(2)]
    waits = []
    for host in hosts:
        parameter.add_(1)
        waits.append(copies.download([parameter], [host]))
    parameter.add_(1)
    assert gpu.waits == []
    assert parameter.cpu().tolist() == [3.0] * 3
    for wait in reversed(waits):
        wait()
    assert [host.tolist() for host in hosts] == [[1.0] * 3, [2.0] * 3]


def test_host_memory_is_held_until_its_copy_is_done(gpu):
    copies = copies_with(has_room=True)
    host = torch.zeros(3)
    held = weakref.ref(host)
    copies.download([on_gpu([1.0] * 3)], [host])
    del host
    assert held() is not None
    copies.download([on_gpu([1.0] * 3)], [torch.zeros(3)])()
    assert held() is None


class Interrupting:
    """A host array at whose copy Ctrl-C comes."""

    def copy_(self, *_, **__):
        raise KeyboardInterrupt


@with_and_without_room
def test_after_an_interrupt_the_next_step_still_follows_the_copies(gpu, has_room):
    copies = copies_with(has_room=has_room)
    parameters = [on_gpu([1.0] * 3) for _ in range(2)]
    host = torch.zeros(3)
    with pytest.raises(KeyboardInterrupt):
        copies.download(parameters, [host, Interrupting()])
    assert gpu.current_stream() is gpu.default_stream
    parameters[0].add_(1).cpu()
    del copies
    gc.collect()
    assert host.tolist() == [1.0] * 3


def test_uploads_take_at_most_their_budget_until_the_training_has_read_them(gpu, monkeypatch):
    monkeypatch.setattr(cuda_copies, "UPLOADED_BYTES", 100)
    copies = copies_with(has_room=True)

    def upload():
        return copies.upload([torch.full((size,), 5.0) for size in (15, 15, 5)])

    first = upload()
    assert [tensor.is_cuda for tensor in first] == [True, False, True]
    assert gpu.default_stream.queue, "the training's stream was left alone"
    copies.keep_until_read(first)
    del first
    assert [tensor.is_cuda for tensor in upload()] == [False, False, True]
    gpu.synchronize()
    assert [tensor.is_cuda for tensor in upload()] == [True, False, True]


def test_a_download_clones_at_most_its_budget(gpu, monkeypatch):
    monkeypatch.setattr(cuda_copies, "CLONED_BYTES", 100)
    copies = copies_with(has_room=True)
    sources = [on_gpu([float(size)] * size) for size in (15, 16, 5)]
    hosts = [torch.zeros(len(source)) for source in sources]
    allocate = gpu.upload
    cloned = []
    monkeypatch.setattr(
        gpu, "upload", lambda tensor: cloned.append(len(tensor)) or allocate(tensor)
    )
    copies.download(sources, hosts)()
    assert cloned == [15, 5]
    assert [set(host.tolist()) for host in hosts] == [{15}, {16}, {5}]


def test_a_slice_takes_only_its_own_room_on_the_device(gpu):
    weight, parameters = bound(gpu, [0.0, 1.0, 2.0, 3.0, 4.0])
    host = torch.zeros(2)
    parameters.capture({"w[1:3]": host})()
    staged = parameters.stage({"w[3:5]": host})
    parameters.apply(staged)
    assert weight.cpu().tolist() == [0, 1, 2, 1, 2]
    assert [(tensor.is_cuda, tensor.shape) for tensor in staged.values()] == [(True, (2,))]


@with_and_without_room
@pytest.mark.parametrize(("load", "expected"), [("plain", 8.0), ("mixed", 7.0), ("carried", 9.0)])
def test_a_commit_is_loaded_without_a_wait(gpu, has_room, load, expected):
    weight, parameters = bound(gpu, [3.0] * 4, has_room=has_room)
    commit, origin = (parameters.stage({"w": torch.full((4,), value)}) for value in (8.0, 2.0))
    assert commit["w"].is_cuda == has_room
    gpu.waits.clear()
    weight.add_(1)
    if load == "carried":
        parameters.carry_over(commit, origin, 0.5)
    else:
        parameters.apply(commit, mixing=0.25 if load == "mixed" else 0.0)
    del commit, origin
    assert gpu.waits == []
    assert weight.cpu().tolist() == [expected] * 4


@pytest.mark.parametrize("mixing", [0.0, 0.25])
@pytest.mark.parametrize("case", ["full", "staged before the model moved", "mps"])
def test_a_commit_reaches_a_model_whatever_its_device_allows(case, mixing):
    with simulated("mps" if case == "mps" else "cuda") as device:
        model = device.model(torch.full((4,), 4.0))
        parameters = TorchBackend().bind(model)
        parameters.use_free_memory()
        if case == "full":
            device.room = 0
        commit = {"0": torch.full((4,), 8.0)}
        parameters.apply(commit if "moved" in case else parameters.stage(commit), mixing=mixing)
        assert model[0].data.cpu().tolist() == [8.0 - 4.0 * mixing] * 4
