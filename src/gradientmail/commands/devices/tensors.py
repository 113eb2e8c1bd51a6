"""Checks that single operations on a model's tensors give exact results on a device."""

import math
from contextlib import suppress

from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.commands.devices.base import DeviceFault, Workload

ELEMENTS = 2**24
"""A transfer of this many floats takes milliseconds, far longer than a kernel that writes them."""
REPEATS = 3
"""The first allocations wait for the device, which would hide a missing wait."""


def reach(device: torch.device) -> str:
    """Compute on the device, and describe it."""
    there = torch.ones(1).to(device)
    there.add_(1).cpu()
    with suppress(Exception):  # the name is only for the report
        if device.type == "cuda":
            gpu = torch.cuda.get_device_properties(device)
            memory = f"{gpu.total_memory / 2**30:.0f} GiB"
            return f"{there.device}, {gpu.name}, {memory}, capability {gpu.major}.{gpu.minor}"
    return str(there.device)


def find_nan(device: torch.device) -> str:
    """Check that a session would notice parameters that are not finite."""
    tensors = {"finite": 1.0, "infinity": -math.inf, "nan": math.nan}
    model = torch.nn.ParameterDict()
    for name, value in tensors.items():
        model[name] = torch.ones(5000).index_fill(0, torch.tensor(4321), value).to(device)
    found = TorchBackend().bind(model).not_finite()
    if found != ["infinity", "nan"]:
        raise DeviceFault(f"of the tensors {list(tensors)}, {found} count as not finite")
    return "NaN and infinity are detected"


def race_copies(device: torch.device) -> str:
    """Check the copies between a CUDA device and the host, in the order most likely to race."""
    workload = Workload(device)
    for stage_on_device in (True, False):
        copies = _Copies(device, workload, stage_on_device=stage_on_device)
        for repeat in range(REPEATS):
            copies.take_snapshot(10.0 * repeat + 1)
            copies.load_commit_at_once(10.0 * repeat + 2)
            copies.load_commit_while_busy(10.0 * repeat + 3)
    return "snapshots and commits are exact while the GPU is busy"


class _Copies:
    """Checks the copies of one large parameter between a CUDA device and the host for races.

    Each method fills the parameter with a ``value`` that it has not had yet.
    """

    def __init__(self, device: torch.device, workload: Workload, *, stage_on_device: bool) -> None:
        model = torch.nn.ParameterDict({"weight": torch.zeros(ELEMENTS).to(device)})
        backend = TorchBackend()
        self._workload = workload
        self._stage_on_device = stage_on_device
        self._weight = model["weight"].data
        self._parameters = backend.bind(model)
        if stage_on_device:
            self._parameters.use_free_memory()
        buffers = (backend.pool().take(self._weight.nbytes) for _ in range(2))
        self._host, other = (backend.array(buffer, "F32", (ELEMENTS,)) for buffer in buffers)
        self._next = {"weight": other.fill_(-1.0)}
        self._arrays = {"weight": self._host}

    def take_snapshot(self, value: float) -> None:
        """A snapshot must follow the queued step, and precede the next one."""
        self._workload.enqueue()
        self._weight.fill_(value)
        wait = self._parameters.capture(self._arrays)
        self._weight.copy_(torch.full_like(self._weight, -1.0))  # this reuses any freed memory
        wait()
        self._expect("a snapshot", self._host, value)

    def load_commit_at_once(self, value: float) -> None:
        """An idle stream must not read a commit before it has arrived."""
        self._host.fill_(value)
        self._parameters.apply(self._parameters.stage(self._arrays))
        self._expect("a commit on an idle GPU", self._weight.cpu(), value)

    def load_commit_while_busy(self, value: float) -> None:
        """The next commit must not take the memory of one that a busy stream has yet to read."""
        self._host.fill_(value)
        staged = self._parameters.stage(self._arrays)
        self._workload.enqueue()
        self._parameters.apply(staged)
        del staged
        self._parameters.stage(self._next)
        self._expect("a commit on a busy GPU", self._weight.cpu(), value)

    def _expect(self, what: str, found: Tensor, value: float) -> None:
        if wrong := int(found.ne(value).count_nonzero()):
            raise DeviceFault(
                f"{what} has {wrong:,} wrong values of {ELEMENTS:,}, with "
                f"stage_on_device={self._stage_on_device}"
            )
