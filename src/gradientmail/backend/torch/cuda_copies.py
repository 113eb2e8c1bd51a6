"""Copies tensors between one CUDA device and host memory while training continues.

Streams and events keep the order, so that the training thread does not wait for the device.

* Download: between two optimizer steps, the training stream clones the parameters. A side stream
  waits for the clones and copies them to the host while training continues. If the device has no
  room for clones, the training stream waits for the whole transfer, which takes 20 to 50 times as
  long as cloning.
* Upload: a side stream copies into new device tensors, and the calling thread waits for it. During
  training the caller is a background thread, except when a node repairs a NaN. Since the copy is
  complete, the training stream needs no event. It only registers its use of the tensors with the
  allocator. If the device has no room, the training thread copies from the host arrays and waits.

Waits block instead of spinning, which leaves the processor to training. Every copy first makes its
device the current one. Otherwise leaving a stream would switch back to device 0 and create a
context there. That takes hundreds of MB, on a GPU that may belong to another process.

``torch.cuda`` is an argument, so that a test can pass a stand-in that records the calls.
"""

import ctypes
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from gradientmail.events import FeatureOff
from gradientmail.events.process import announce_in_process
from gradientmail.utils.buffers import BufferPool


class DeviceCopies:
    """Copies tensors between one CUDA device and the host on side streams, while training goes on.

    ``download`` and ``upload`` may run at the same time.
    """

    def __init__(self, cuda: Any, device: Any) -> None:
        """Make the streams; ``cuda`` is ``torch.cuda`` or stands in for it."""
        self._cuda = cuda
        self._device = device
        self._down = cuda.Stream(device)
        self._up = cuda.Stream(device)
        # The host arrays of running downloads, by completion event. Holding them keeps their memory
        # from being reused, even if nobody waits for the copy.
        self._under_way: dict[Any, Sequence[Any]] = {}

    def download(
        self, sources: Sequence[Any], hosts: Sequence[Any], *, may_clone: bool = True
    ) -> Callable[[], None]:
        """Copy the current ``sources`` into ``hosts``, asynchronously if those are pinned.

        Training thread. The copy is complete when the returned function has returned. Unless it
        ``may_clone`` the sources, it takes no device memory, and the training stream waits for it.
        """
        done = self._cuda.Event(blocking=True)
        with self._cuda.device(self._device):
            for event in tuple(self._under_way):
                if event.query():
                    self._under_way.pop(event, None)
            current = self._cuda.current_stream(self._device)
            clones = self._clones(sources) if may_clone else None
            self._down.wait_stream(current)
            # Register the clones and the hosts first: an error or Ctrl-C may interrupt the copies.
            self._used_on(clones or (), self._down)
            self._under_way[done] = hosts
            try:
                with self._cuda.stream(self._down):
                    for source, host in zip(clones or sources, hosts, strict=True):
                        host.copy_(source, non_blocking=True)
            finally:
                done.record(self._down)
            if clones is None:
                current.wait_event(done)

        def wait() -> None:
            with self._cuda.device(self._device):
                done.synchronize()
            self._under_way.pop(done, None)

        return wait

    def upload(self, hosts: Sequence[Any]) -> list[Any]:
        """Return device copies of ``hosts``, or ``hosts`` themselves if the device has no room.

        Any thread may call this. It waits until the copies are complete.
        """
        done = self._cuda.Event(blocking=True)
        with self._cuda.device(self._device):
            with self._cuda.stream(self._up):
                try:
                    staged = [host.to(self._device, non_blocking=True) for host in hosts]
                except self._cuda.OutOfMemoryError:
                    staged = list(hosts)
                done.record(self._up)
            done.synchronize()
        return staged

    def use(self, staged: Sequence[Any]) -> None:
        """Record that the calling (training) thread's stream reads these uploaded tensors."""
        self._used_on(staged, self._cuda.current_stream(self._device))

    def _clones(self, sources: Sequence[Any]) -> list[Any] | None:
        """Make contiguous copies on the current stream; return None if the device has no room."""
        try:
            return [source.new_empty(source.shape).copy_(source) for source in sources]
        except self._cuda.OutOfMemoryError:
            return None

    @staticmethod
    def _used_on(tensors: Sequence[Any], stream: Any) -> None:
        """Keep the allocator from handing out these tensors' memory while ``stream`` reads it."""
        for tensor in tensors:
            tensor.record_stream(stream)


class PinnedPool(BufferPool):
    """Pinned host memory, which a CUDA device can read and write asynchronously.

    Once the system refuses to pin more, as WSL2 does early, the pool grows by ordinary memory.
    """

    def __init__(self, torch: Any, device: Any) -> None:
        """``device`` is one that the process uses anyway, since pinning needs a context."""
        super().__init__(allocate=_PinnedAllocator(torch, device).allocate)

    def footprint(self, nbytes: int) -> int:
        """The bytes that a block of ``nbytes`` takes: PyTorch rounds it up to a power of two."""
        return 1 << (nbytes - 1).bit_length()


class _PinnedAllocator:
    """Allocates a ``PinnedPool``'s blocks, without a reference cycle that would keep it alive."""

    def __init__(self, torch: Any, device: Any) -> None:
        self._torch = torch
        self._device = device
        self._can_pin = True

    def allocate(self, nbytes: int) -> memoryview:
        block = self._block(nbytes)
        memory: Any = (ctypes.c_ubyte * nbytes).from_address(block.data_ptr())
        memory.block = block  # the view keeps the ctypes array alive, which keeps the tensor
        return memoryview(memory).cast("B")

    def _block(self, nbytes: int) -> Any:
        empty = partial(self._torch.empty, nbytes, dtype=self._torch.uint8, device="cpu")
        if self._can_pin:
            try:
                with self._torch.cuda.device(self._device):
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
