"""How the library uses a CUDA device without getting in the way of the training on it."""

import ctypes
import math
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.events.reporting import in_words, inform

RELAXED = 2
"""The driver's ``CU_STREAM_CAPTURE_MODE_RELAXED``."""
SPARE_BYTES = 2**30
"""The library uses a GPU's memory only while this much is left at the process's peak. That is twice
what it takes at most."""
LOOK_SECONDS = 0.1
"""The free memory is read at most this often."""


@cache
def _exchange_capture_mode() -> Callable[[Any], object]:
    try:
        return ctypes.PyDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode
    except OSError:  # ROCm also calls its devices "cuda"
        return lambda _: None


@contextmanager
def using(device: torch.device) -> Generator[None]:
    """Wrap all of a background thread's calls to CUDA.

    The script may be capturing a CUDA graph, which by default fails if any thread allocates or
    waits. So this thread tells the driver that its calls have nothing to do with a capture.

    It also selects the ``device``. Otherwise leaving a stream would create a context on device 0,
    which takes hundreds of MB on a GPU that may belong to another process.
    """
    mode = ctypes.byref(ctypes.c_int(RELAXED))
    _exchange_capture_mode()(mode)
    try:
        with torch.cuda.device(device):
            yield
    finally:
        _exchange_capture_mode()(mode)


@cache
def side_stream(device: torch.device, purpose: str) -> Any:
    """Return the process's stream for one ``purpose``. PyTorch caches memory for each stream.

    It has a high priority, or each of its short kernels would queue behind the training's.
    """
    del purpose
    return torch.cuda.Stream(device, priority=-1)


def recorded(stream: Any) -> Any:
    """Return an event at the end of ``stream``. A wait for it leaves the processor to others."""
    event = torch.cuda.Event(blocking=True)
    event.record(stream)
    return event


def is_capturing() -> bool:
    """Whether this thread is capturing a CUDA graph, which a copy to the host would break."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def to_host(tensor: Tensor) -> Tensor:
    """Return a copy on the host. From CUDA, it is complete only once the current stream is."""
    with suppress(RuntimeError):  # a copy that does not block needs pinned memory
        return tensor.to("cpu", non_blocking=tensor.is_cuda, copy=True)
    return tensor.to("cpu", copy=True)


class Reading:
    """A copy of a tensor on its way to the host. On CUDA, making one does not wait for the GPU."""

    def __init__(self, tensor: Tensor) -> None:
        self._device = tensor.device
        self._host = to_host(tensor.detach())
        self._done = recorded(torch.cuda.current_stream(self._device)) if tensor.is_cuda else None

    def is_ready(self) -> bool:
        """Whether ``result`` would return at once. Training thread."""
        return self._done is None or self._done.query()

    def result(self) -> Tensor:
        """Wait for the copy, and return it. Any thread may call this."""
        if self._done is not None:
            with using(self._device):
                self._done.synchronize()
        return self._host

    def __float__(self) -> float:
        return float(self.result())


class Room:
    """Decides whether the library may use one GPU's memory, or must leave all of it to training.

    Catching errors is not enough, since the allocation that fails may be the script's.
    Memory that the library has freed stays in PyTorch's cache, which gives it up when it is short.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.is_open = False
        """Whether the training has run for long enough to show how much memory it needs."""
        self.is_ample = False
        """The result of the last ``look``."""
        self._looked_at = -math.inf
        self._was_short = False

    def look(self) -> bool:
        """Return whether the memory may be used now. Background threads."""
        now = time.monotonic()
        if not self.is_open or now < self._looked_at + LOOK_SECONDS:
            return self.is_ample
        self._looked_at = now
        try:
            spare = self._spare_bytes()
            reason = f"has only {max(spare, 0) >> 20} MiB to spare"
        except RuntimeError as error:  # a pluggable allocator keeps no statistics
            spare = 0
            reason = f"does not report its use ({in_words(error)})"
        self.is_ample = spare >= SPARE_BYTES
        if not (self.is_ample or self._was_short):
            self._was_short = True
            inform(
                f"{self._device} {reason}, so its memory is left to training, and rounds are "
                f"computed on the host. They use a GPU that has {SPARE_BYTES >> 30} GiB to spare"
            )
        return self.is_ample

    def _spare_bytes(self) -> int:
        """What stays free when this process reserves as much as it ever has, within its limit."""
        cuda = torch.cuda
        with using(self._device):
            free, total = cuda.mem_get_info(self._device)
            reserved = cuda.memory_stats_as_nested_dict(self._device)["reserved_bytes"]["all"]
            has_limit = hasattr(cuda, "get_per_process_memory_fraction")  # since PyTorch 2.6
            share = cuda.get_per_process_memory_fraction(self._device) if has_limit else 1.0
        return min(free + reserved["current"], int(share * total)) - reserved["peak"]
