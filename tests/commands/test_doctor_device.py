"""``doctor --device`` passes a sound device, and says what is wrong with another."""

import threading
from types import SimpleNamespace

import pytest
import torch
from tests.backend.devices import OnGpu, simulated
from tests.session.models import no_threads_left

from gradientmail.backend.torch.model import TorchParameters
from gradientmail.commands.devices import examination, lockstep, tensors

CASES = ["float32", "bfloat16", "float16", "4-bit", "slices, buffers"]
MEASUREMENTS = ["step time", "step time, loss read"]


def only(monkeypatch, *names):
    """Let the command run only these checks, after the one that reaches the device."""
    checks_for = examination.checks_for

    def chosen(kind):
        return {name: checks_for(kind)[name] for name in ("device", *names)}

    monkeypatch.setattr(examination, "checks_for", chosen)


@pytest.fixture
def one_case(monkeypatch):
    only(monkeypatch, "NaN", "4-bit")
    monkeypatch.setattr(lockstep, "SHAPES", {"matrix": (8, 8), "odd": (3,), "row": (9,), "z": ()})
    monkeypatch.setattr("gradientmail.commands.devices.base.BUSY_WIDTH", 2)
    monkeypatch.setattr("gradientmail.commands.devices.base.BUSY_SECONDS", 0.0)


def on_the_gpu(monkeypatch, name, broken):
    """Replace a method of ``TorchParameters`` for the models that are not on the CPU."""
    sound = getattr(TorchParameters, name)

    def method(self, *arguments, **options):
        is_there = any(isinstance(tensor, OnGpu) for tensor in self.tensors().values())
        return (broken if is_there else sound)(self, *arguments, **options)

    monkeypatch.setattr(TorchParameters, name, method)


@pytest.mark.full_size
def test_the_cpu_gives_its_own_results(cli):
    ended = cli("doctor --device cpu --json --seconds 280")
    assert (ended.status, ended.json["usable"]) == (0, True)
    findings = ended.json["findings"]
    assert [(finding["check"], finding["state"]) for finding in findings] == [
        (check, "ok") for check in ("device", "NaN", *CASES, "training loop", *MEASUREMENTS)
    ]
    assert all("within 0.00%" in finding["detail"] for finding in findings[2:-3])


@pytest.mark.usefixtures("one_case")
@pytest.mark.parametrize("kind", ["cuda", "mps"])
@pytest.mark.one_case
def test_a_sound_gpu_passes(cli, kind):
    with simulated(kind) as gpu:
        ended = cli(f"doctor --device {kind}")
    assert ended.status == 0, ended.out
    assert str(gpu.device) in ended.out


def test_the_report_names_the_device_the_driver_and_the_versions(cli, monkeypatch, tmp_path):
    only(monkeypatch)
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\necho 580.65.06\necho 580.65.06\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    card = SimpleNamespace(name="RTX 4090", total_memory=24 * 2**30, major=8, minor=9)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: card)
    with simulated("cuda"):
        report = cli("doctor --device cuda").out
    assert "RTX 4090, 24 GiB, capability 8.9" in report
    for name, version in [("driver", "580.65.06"), ("PyTorch", torch.__version__)]:
        assert [name, version] in [line.split() for line in report.splitlines()]


def test_the_report_says_what_did_not_run_on_a_mac(cli, monkeypatch):
    monkeypatch.setattr(lockstep, "compare_with_cpu", lambda *_: "the same")
    with simulated("mps"):
        ended = cli("doctor --device mps --json")
    assert ended.status == 0
    assert ended.json["not_run"] == [
        *("streams", "stage_on_device=False", "TorchDeviceBackend", "training loop"),
        *(*MEASUREMENTS, "NCCL", "a node with several GPUs"),
    ]


@pytest.mark.parametrize(("dtype", "usable"), [(torch.bfloat16, True), (torch.float32, False)])
def test_an_optional_part_does_not_condemn_the_device(cli, monkeypatch, dtype, usable):
    def compare(case, *_):
        return fails() if case.dtype == dtype else "the same"

    monkeypatch.setattr(lockstep, "compare_with_cpu", compare)
    with simulated("mps"):
        ended = cli("doctor --device mps --json")
    assert (ended.status, ended.json["usable"]) == (1, usable)
    assert "may be GradientMail's" in ended.json["verdict"]


def drops_steps(self, staged, *_):
    self.apply(staged)
    return True


def fails(*_):
    raise RuntimeError("an illegal memory access")


@pytest.mark.usefixtures("one_case")
@pytest.mark.parametrize(
    ("method", "broken", "check", "words"),
    [
        ("carry_over", drops_steps, "4-bit", "'matrix' of node a in training differs"),
        ("readable", lambda *_: 1.0, "4-bit", "the recorded loss differs"),
        ("not_finite", lambda _: [], "NaN", "[] count as not finite"),
        ("capture", fails, "4-bit", "RuntimeError: an illegal memory access"),
        ("readable", lambda *_: "unreadable", "4-bit", "publish failed"),
    ],
)
@pytest.mark.one_case
def test_a_device_with_other_results_fails_the_matching_check(
    cli, monkeypatch, method, broken, check, words
):
    on_the_gpu(monkeypatch, method, broken)
    with no_threads_left(), simulated("mps"):
        ended = cli("doctor --device mps --json")
    (fault,) = (finding for finding in ended.json["findings"] if finding["state"] != "ok")
    assert (ended.status, fault["check"], fault["state"]) == (1, check, "fault")
    assert words in fault["detail"]


@pytest.mark.usefixtures("one_case")
def test_a_device_that_hangs_is_given_up(cli, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(tensors, "find_nan", lambda _: released.wait())
    monkeypatch.setattr(examination, "END_SECONDS", 0.0)
    try:
        ended = cli("doctor --device cpu --seconds 0.2")
    finally:
        released.set()
    assert ended.status == 1
    assert "allow more with --seconds" in ended.out


@pytest.mark.skipif(torch.backends.mps.is_available(), reason="there is such a device")
def test_a_missing_device_is_a_fault(cli):
    ended = cli("doctor --device mps --json")
    assert ended.status == 1
    assert [(finding["check"], finding["state"]) for finding in ended.json["findings"]] == [
        ("device", "fault")
    ]


@pytest.mark.parametrize("line", ["--device gpu", "--device ''", "run --device cpu"])
def test_a_wrong_command_line_is_refused(cli, line):
    ended = cli(f"doctor {line}")
    assert (ended.status, ended.out) == (2, "")
    assert "--device" in ended.err
