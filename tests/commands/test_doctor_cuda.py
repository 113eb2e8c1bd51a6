"""``doctor --device cuda`` passes a GPU whose streams are late, unless a wait is missing."""

import inspect
import re
import textwrap
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from tests.backend.late_gpu import OnLateGpu, simulated_late
from tests.commands.test_doctor_device import CASES, MEASUREMENTS, on_the_gpu, only
from tests.session.models import no_threads_left

from gradientmail.backend.torch.cuda_copies import DeviceCopies
from gradientmail.backend.torch.device import CudaDevice
from gradientmail.backend.torch.model import TorchParameters
from gradientmail.commands.devices import base, lockstep, loop, tensors

WAITS = {
    "download after the step": (DeviceCopies, "download", "side.wait_stream(training)"),
    "step after the download": (DeviceCopies, "download", "training.wait_stream(side)"),
    "host after the download": (DeviceCopies, "download", "done.synchronize()"),
    "host after the upload": (DeviceCopies, "upload", "recorded(side).synchronize()"),
    "reuse after the commit": (DeviceCopies, "keep_until_read", "tensor.record_stream(training)"),
    "host after the merge": (CudaDevice, "scope", "self._wait()"),
    "sums after the merge": (CudaDevice, "to_numpy", "self._wait()"),
}


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    monkeypatch.setattr(CudaDevice, "least_size", 0)
    monkeypatch.setattr(base, "BUSY_WIDTH", 2)
    monkeypatch.setattr(base, "BUSY_SECONDS", 0.0)
    monkeypatch.setattr(tensors, "ELEMENTS", 100)
    monkeypatch.setattr(lockstep, "SHAPES", {"matrix": (16, 8), "odd": (3,), "row": (9,)})
    monkeypatch.setattr(loop, "ROWS", loop.TOKENS)
    monkeypatch.setattr(loop, "EPOCHS", 3)


def remove(monkeypatch, wait):
    """Compile a method anew without the statement of one of the ``WAITS``."""
    owner, name, statement = WAITS[wait]
    method = getattr(owner, name)
    source = textwrap.dedent(inspect.getsource(method))
    assert statement in source
    defined = {}
    exec(source.replace(statement, "None"), inspect.unwrap(method).__globals__, defined)
    monkeypatch.setattr(owner, name, defined[name])


def examine(cli):
    with no_threads_left(), simulated_late():
        ended = cli("doctor --device cuda --json --seconds 280")
    findings = ended.json["findings"]
    faults = {each["check"]: each["detail"] for each in findings if each["state"] == "fault"}
    assert ended.status == int(bool(faults)), findings
    return {each["check"]: each["detail"] for each in findings}, faults


@pytest.mark.full_size
def test_a_sound_gpu_passes_every_check(cli):
    details, faults = examine(cli)
    assert faults == {}
    cases = [*CASES, "stage_on_device=False", "TorchDeviceBackend"]
    assert list(details) == ["device", "NaN", "streams", *cases, "training loop", *MEASUREMENTS]
    assert all("within 0.00%" in details[case] for case in cases)


def test_a_sound_gpu_passes_the_races_and_the_training_loop(cli, monkeypatch):
    only(monkeypatch, "streams", "training loop")
    monkeypatch.setattr(loop, "BATCHES", 10)
    monkeypatch.setattr(loop, "LEAST_PROGRESS", 0.3)  # so few steps do not converge
    _, faults = examine(cli)
    assert faults == {}
    assert {"_fused_adamw_", "_amp_update_scale_", "mm"} <= OnLateGpu.gpu.kernels


@pytest.mark.parametrize("wait", WAITS)
def test_a_missing_wait_fails_a_check(wait, cli, monkeypatch):
    check = "TorchDeviceBackend" if wait.endswith("merge") else "streams"
    only(monkeypatch, check)
    remove(monkeypatch, wait)
    _, faults = examine(cli)
    assert list(faults) == [check]
    assert re.search("wrong values|NaN|differ|finite", faults[check])


@pytest.mark.full_size
@pytest.mark.parametrize(
    ("wait", "check"),
    [
        ("download after the step", "float32"),
        *product(
            ["host after the download", "host after the upload"], ["float32", "training loop"]
        ),
    ],
)
def test_a_missing_wait_spoils_the_training_too(wait, check, cli, monkeypatch):
    only(monkeypatch, check)
    remove(monkeypatch, wait)
    _, faults = examine(cli)
    assert list(faults) == [check]


def test_an_idle_stream_would_hide_a_missing_wait(monkeypatch):
    remove(monkeypatch, "download after the step")
    with simulated_late():
        device = torch.device("cuda")
        workload = base.Workload(device)
        idle = SimpleNamespace(enqueue=lambda: None)
        tensors._Copies(device, idle, stage_on_device=True).take_snapshot(1.0)
        with pytest.raises(base.DeviceFault, match="a snapshot has 100 wrong values"):
            tensors._Copies(device, workload, stage_on_device=True).take_snapshot(1.0)


def test_slices_and_buffers_are_copied_without_staging(cli, monkeypatch):
    only(monkeypatch, "stage_on_device=False")
    capture = TorchParameters.capture
    names = set()

    def noted(self, arrays):
        assert not any(copies.room.is_open for copies in self._copies.values())
        names.update(arrays)
        return capture(self, arrays)

    monkeypatch.setattr(TorchParameters, "capture", noted)
    _, faults = examine(cli)
    assert faults == {}
    assert {re.sub(r"\d+", "n", name) for name in names} >= {"matrix[n:n]", "row"}


def write_nothing(self, *_, **__):
    return True


def write_zeros(self, staged, *_, **__):
    for tensor in self.tensors().values():
        tensor.data.zero_()
    return True


@pytest.mark.full_size
@pytest.mark.parametrize(
    ("write", "words"), [(write_nothing, "global weights"), (write_zeros, "the plain script")]
)
def test_the_training_loop_fails_if_commits_are_loaded_wrongly(write, words, cli, monkeypatch):
    only(monkeypatch, "training loop")
    for method in ("apply", "carry_over"):
        on_the_gpu(monkeypatch, method, write)
    _, faults = examine(cli)
    assert words in faults["training loop"]


def test_the_sessions_share_of_the_step_time_is_printed(cli, monkeypatch):
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    step_seconds = iter([0.02, 0.04, 0.04])  # before the node, the node, and after it
    train_step = loop.CheckScript.train_step

    def timed(script, *batch):
        if not hasattr(script, "seconds"):
            script.seconds = next(step_seconds)
        clock.now += script.seconds
        train_step(script, *batch)

    only(monkeypatch, "step time")
    monkeypatch.setattr(loop, "BATCHES", 4)
    monkeypatch.setattr(loop, "time", clock)
    monkeypatch.setattr(loop.CheckScript, "train_step", timed)
    assert "costs 25%: 40.0 ms against 30.0" in cli("doctor --device cpu").out


def test_the_second_measurement_reads_the_loss_in_every_step(cli, monkeypatch):
    item = torch.Tensor.item
    losses = []

    def noted(tensor):
        losses.append(tensor.requires_grad)
        return item(tensor)

    only(monkeypatch, "step time, loss read")
    monkeypatch.setattr(loop, "BATCHES", 4)
    monkeypatch.setattr(torch.Tensor, "item", noted)
    assert "the session costs" in cli("doctor --device cpu").out
    assert sum(losses) == 3 * loop.EPOCHS * loop.BATCHES


def test_the_time_limit_ends_the_nodes_of_the_training_loop(cli, monkeypatch):
    only(monkeypatch, "training loop")
    monkeypatch.setattr(loop, "EPOCHS", 10**6)
    monkeypatch.setattr(loop, "train_plainly", lambda _: None)
    monkeypatch.setattr(loop.CheckScript, "validation_loss", Mock(side_effect=[1.0, 0.1]))
    with no_threads_left():
        ended = cli("doctor --device cpu --seconds 1")
    assert (ended.status, "time ran out" in ended.out) == (1, True)
