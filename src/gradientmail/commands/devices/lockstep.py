"""Trains two nodes in lockstep on a device and on the CPU, and compares them.

Both runs should give the same numbers. Each commit arrives exactly one step after its snapshots.
The updates are elementwise and their factors are powers of two, so neither the order of a sum nor a
fused multiply-add changes a weight. In 16 bits, one other rounding could exceed the tolerance.
"""

import asyncio
import math
from contextlib import ExitStack
from dataclasses import dataclass, replace

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.backend.torch.backend import TorchDeviceBackend
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.commands.devices.base import DeviceFault, Sessions, Workload
from gradientmail.commands.runs.records import read_records
from gradientmail.features.metrics.fields import LOSS
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.node.records import ExtendedExchange
from gradientmail.session.session import Session

ALGORITHM = DiLoCo(
    sync_every=4, fragments=2, overlap_steps=1, quorum_size=2, sync_warmup=0, momentum_warmup=0
)
"""A warmup would vary ``carry``. At 0.5 its products are exact, so no device rounds them."""
SLICING = replace(ALGORITHM, cut_tensors=True)
SHAPES = {"matrix": (512, 512), "odd": (3,), "row": (1000,), "scalar": (), "wide": (3, 40_001)}
"""In a payload, a 16-bit tensor after one of odd length is not aligned to 4 bytes."""
ROUNDS = 4
STEPS = 9
"""The last step loads the last round's commit."""
RATE = 2.0**-4
TOLERANCE = 0.01
"""A result may differ from the CPU's by this share of its change in training."""


@dataclass(frozen=True, slots=True)
class Case:
    """The dtype and options of one comparison between training on the device and on the CPU."""

    dtype: torch.dtype = torch.float32
    algorithm: DiLoCo = ALGORITHM
    buffers: tuple[str, ...] = ()
    """The names in ``SHAPES`` that are averaged buffers. The others are parameters."""
    stage_on_device: bool = True
    merges_on_device: bool = False


CASES = {
    "float32": Case(),
    "bfloat16": Case(torch.bfloat16),
    "float16": Case(torch.float16),
    "4-bit": Case(algorithm=replace(ALGORITHM, delta_dtype="F4", commit_dtype="F4")),
    "slices, buffers": Case(algorithm=SLICING, buffers=("row",)),
}
CUDA_CASES = {
    "stage_on_device=False": replace(CASES["slices, buffers"], stage_on_device=False),
    "TorchDeviceBackend": Case(
        algorithm=replace(ALGORITHM, commit_dtype="F32"), buffers=("row",), merges_on_device=True
    ),
}
"""These options have no effect on other devices, or are refused there."""


def compare_with_cpu(case: Case, sessions: Sessions, device: torch.device) -> str:
    """Raise ``DeviceFault`` if the device's results differ from the CPU's."""
    expected = _train(replace(case, merges_on_device=False), sessions, torch.device("cpu"))
    found = _train(case, sessions, device)
    errors = {
        what: float((found[what] - value).norm() / value.norm().clamp_min(1e-30))
        for what, value in expected.items()
    }
    if bad := [what for what, error in errors.items() if not error <= TOLERANCE]:
        more = f", and {len(bad) - 1} more of {len(errors)} results differ" if len(bad) > 1 else ""
        raise DeviceFault(f"{bad[0]} differs from the CPU's by {errors[bad[0]]:.1%}{more}")
    return f"{ROUNDS} rounds with carry, within {max(errors.values()):.2%} of the CPU"


def _train(case: Case, sessions: Sessions, device: torch.device) -> dict[str, Tensor]:
    """Return how far each tensor has moved, and the recorded losses, by a description.

    The nodes take turns on one thread, since some devices allow no second one.
    """
    mailbox = MemoryMailbox()
    workload = Workload(device)
    start = _random_tensors(0, case.dtype, torch.device("cpu"))
    nodes: list[_Node] = []
    results: dict[str, Tensor] = {}
    with ExitStack() as stack:
        for seed, name in enumerate("ab", 1):
            model = _model(case, device)
            session = sessions.open(
                model,
                mailbox,
                algorithm=case.algorithm,
                learner_id=name,
                backend=TorchDeviceBackend(device) if case.merges_on_device else None,
                buffers="average" if case.buffers else "local",
                carry=0.5,
                stage_on_device=case.stage_on_device,
            )
            stack.enter_context(session)
            nodes.append(_Node(model, _random_tensors(seed, case.dtype, device), session))
        for _ in range(STEPS):
            for node in nodes:
                workload.enqueue()
                node.step()
        for node in nodes:
            results |= node.changes(start, "in training")
    for node in nodes:
        results |= node.changes(start, "after closing")
    return results | {"the recorded loss": _recorded_losses(mailbox)}


def _recorded_losses(mailbox: MemoryMailbox) -> Tensor:
    records = asyncio.run(read_records(ExtendedExchange(mailbox), range(ROUNDS)))
    losses = [
        dict(part.metrics).get(LOSS) or math.nan
        for record in records
        for part in sorted(record.participants, key=lambda part: part.learner)
    ]
    return torch.tensor(losses)


def _random_tensors(seed: int, dtype: torch.dtype, device: torch.device) -> dict[str, Tensor]:
    draw = torch.Generator().manual_seed(seed)
    return {
        name: torch.randn(shape, generator=draw).to(dtype).to(device)
        for name, shape in SHAPES.items()
    }


def _model(case: Case, device: torch.device) -> torch.nn.Module:
    model = torch.nn.Module()
    for name, tensor in _random_tensors(0, case.dtype, device).items():
        if name in case.buffers:
            model.register_buffer(name, tensor)
        else:
            model.register_parameter(name, torch.nn.Parameter(tensor))
    return model


@dataclass(frozen=True, slots=True)
class _Node:
    """A node of the lockstep check: a session and a model that learns to equal its ``targets``."""

    model: torch.nn.Module
    targets: dict[str, Tensor]
    session: Session

    def step(self) -> None:
        tensors = self.model.state_dict(keep_vars=True)
        errors = ((tensors[name] - target).float() for name, target in self.targets.items())
        loss = torch.stack([(error * error).sum() for error in errors]).sum() / 2
        loss.backward()
        with torch.no_grad():
            for parameter in self.model.parameters():
                if parameter.grad is not None:
                    parameter.sub_(parameter.grad * RATE)
            for name, buffer in self.model.named_buffers():
                buffer.sub_((buffer - self.targets[name]) * RATE)
        self.model.zero_grad()
        self.session.step(samples=1, loss=loss)

    def changes(self, start: dict[str, Tensor], when: str) -> dict[str, Tensor]:
        return {
            f"{name!r} of node {self.session.learner_id} {when}": (
                tensor.cpu().double() - start[name].double()
            )
            for name, tensor in self.model.state_dict().items()
        }
