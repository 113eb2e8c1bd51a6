"""Runs each program of ``situations/`` as two nodes and as a plain script, and judges the result.

A program's docstring says what it does, and what must hold besides ``usual_result.py``.
"""

import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

import pytest
from tests.gpu import checks, disturbances, launchers, usual_result
from tests.gpu.device import IS_CUDA, IS_LATE
from tests.gpu.lab import PATIENCE, Lab

PROGRAMS = Path(__file__).with_name("situations")
TRAINER = ("transformers", "accelerate")
JAX = ("jax", "flax", "optax", *(["jax_plugins"] if IS_CUDA else []))
"""The package ``jax_plugins`` holds JAX's support for CUDA."""


@dataclass(frozen=True)
class Situation:
    """A program, and how it is run and judged."""

    name: str
    needs: Sequence[str] = ()
    """The packages without which it is skipped."""
    nodes: Sequence[str] = ("a", "b")
    environment: Mapping[str, str] = field(default_factory=dict)
    launcher: Callable | None = None
    disturb: Callable | None = None
    check: Callable | None = None
    least_share: float = 0.2
    """Each node's last process must make this share of the plain script's steps."""

    @property
    def program(self):
        return PROGRAMS / f"{self.name}.py"


SITUATIONS = [
    Situation("compile_optimizer", check=checks.compiled_step_follows_schedule, least_share=0.05),
    Situation("compile_cuda_graphs", check=checks.no_more_graphs_or_skips),
    Situation("compile_model", check=checks.no_more_graphs),
    Situation("trainer_command", needs=TRAINER, launcher=launchers.gradientmail_run),
    Situation("trainer_lora", needs=(*TRAINER, "peft")),
    Situation("trainer_bf16", needs=TRAINER),
    Situation("trainer_fp16", needs=TRAINER),
    Situation("fsdp2_nccl", launcher=launchers.torchrun),
    Situation("ddp_nccl", launcher=launchers.torchrun),
    Situation(
        "kill_aggregator",
        launcher=launchers.new_interpreter,
        disturb=disturbances.kill_aggregator,
        least_share=0.03,
    ),
    Situation(
        "sigterm",
        launcher=launchers.new_interpreter,
        disturb=disturbances.preempt,
        least_share=0.03,
    ),
    Situation("lightning_fp16", needs=["lightning"]),
    Situation("nearly_full", check=checks.show_memory),
    Situation("nearly_full_unstaged", check=checks.show_memory),
    Situation("jax_donated", needs=JAX, launcher=launchers.new_interpreter),
    Situation(
        "lone_node_exact",
        nodes=["a"],
        environment={"CUBLAS_WORKSPACE_CONFIG": ":4096:8"},
        check=checks.equals_plain_script,
    ),
    Situation("readme_loop"),
    Situation("cpu_and_gpu", least_share=0.03),
    Situation("resnet_channels_last"),
    Situation("loader_workers"),
    Situation("autocast_ema", check=checks.average_keeps_up),
    Situation("scaler_fp16", check=checks.scale_has_fallen),
    Situation("scaler_fused", check=checks.steps_have_overflowed),
    Situation("sync_count", check=checks.never_waits),
    Situation("graph_after"),
    Situation("graph_before"),
    Situation("graph_steps"),
    Situation("bf16_weights"),
    Situation("own_stream"),
    Situation("prefetcher"),
    Situation("moved_late"),
    Situation("split_model"),
]
"""The slowest come first."""

SIMULATED = {
    *("readme_loop", "lone_node_exact", "cpu_and_gpu", "split_model", "loader_workers"),
    *("kill_aggregator", "sigterm", "sync_count", "own_stream", "prefetcher"),
    *("autocast_ema", "scaler_fp16", "scaler_fused", "bf16_weights", "graph_steps"),
}
"""Those that the simulated device can run. It has no compiler, no NCCL and no memory formats."""

assert {situation.program for situation in SITUATIONS} == set(PROGRAMS.glob("*.py"))


@pytest.fixture
def folder(tmp_path):
    """A folder that is deleted after the test, since a situation at full size fills gigabytes."""
    yield tmp_path
    shutil.rmtree(tmp_path)


@pytest.mark.timeout(PATIENCE + 60)
@pytest.mark.parametrize("situation", SITUATIONS, ids=lambda situation: situation.name)
def test_situation(situation, folder, record_property):
    if IS_LATE and situation.name not in SIMULATED:
        pytest.skip("the simulated device cannot run it")
    for package in situation.needs:
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed")

    with Lab(situation, folder) as lab:
        for name in lab.roles:
            lab.start(name)
        if situation.disturb:
            situation.disturb(lab)
        lab.wait()
        if usual_result.check_processes(lab):
            usual_result.check_losses(lab)
            usual_result.check_steps(lab)
            usual_result.check_weights(lab)
            if situation.check:
                situation.check(lab)

    figures = " ".join([f"{situation.name}:", *lab.figures])
    if lab.failures:
        pytest.fail("\n".join([*lab.failures, figures, lab.tails()]), pytrace=False)
    record_property("figures", figures)
    print(figures)
