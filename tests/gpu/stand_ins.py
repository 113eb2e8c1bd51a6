"""Lets a process without a GPU compute its rounds in PyTorch, as it would on one."""

from contextlib import ExitStack

from tests.backend.late_gpu import simulated_late
from tests.gpu.device import IS_LATE

from gradientmail.backend import TorchBackend
from gradientmail.backend.torch.device import CudaDevice

_until_exit = ExitStack()


def install():
    """Simulate a CUDA device for the rest of the process, or else use PyTorch's CPU."""
    if IS_LATE:
        CudaDevice.least_size = 0  # or the host would compute for these tiny models
        _until_exit.enter_context(simulated_late())
    else:
        TorchBackend.default_device = lambda backend: backend.device
