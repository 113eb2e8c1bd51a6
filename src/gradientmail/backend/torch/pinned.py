"""A pool of pinned host memory, for the payloads of a model on CUDA."""

import ctypes
from functools import partial
from typing import Any

from gradientmail.backend.torch.cuda import using
from gradientmail.backend.torch.framework import torch
from gradientmail.events import FeatureOff
from gradientmail.events.process import announce_in_process
from gradientmail.utils.buffers import BufferPool


class PinnedPool(BufferPool):
    """Pinned host memory, which a CUDA device can read and write asynchronously.

    Once the system refuses to pin more, as WSL2 does early, the pool grows by ordinary memory.
    """

    def __init__(self, device: torch.device) -> None:
        """``device`` is one that the process uses anyway, since pinning needs a context."""
        super().__init__(allocate=_PinnedAllocator(device).allocate)

    def footprint(self, nbytes: int) -> int:
        """The bytes that a block of ``nbytes`` takes: PyTorch rounds it up to a power of two."""
        return 1 << (nbytes - 1).bit_length()


class _PinnedAllocator:
    """Allocates a ``PinnedPool``'s blocks, without a reference cycle that would keep it alive."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._can_pin = True

    def allocate(self, nbytes: int) -> memoryview:
        block = self._block(nbytes)
        memory: Any = (ctypes.c_ubyte * nbytes).from_address(block.data_ptr())
        memory.block = block  # the view keeps the ctypes array alive, which keeps the tensor
        return memoryview(memory).cast("B")

    def _block(self, nbytes: int) -> Any:
        empty = partial(torch.empty, nbytes, dtype=torch.uint8, device="cpu")
        if self._can_pin:
            try:
                with using(self._device):
                    return empty(pin_memory=True)
            except RuntimeError as error:
                self._can_pin = False
                reason = str(error).partition("\n")[0]
                announce_in_process(
                    FeatureOff(
                        subject="pinned memory",
                        detail=f"cannot pin more host memory ({reason})",
                        advice="Training continues with pageable memory, so step blocks while a "
                        "snapshot is copied from the GPU",
                    )
                )
        return empty()
