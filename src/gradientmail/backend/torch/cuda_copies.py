"""Copies a model's tensors between one CUDA device and host memory while training continues.

Streams and events keep the order, so the training thread never waits for the device. Its *stream*
waits for the bus only where a tensor gets no copy on the device, because there is no room.

* Download: between two steps, a side stream clones the parameters. It then copies the clones to the
  host while the next step runs. Cloning takes a twentieth of that time, or less.
* Upload: a background thread copies a commit into new device tensors, and waits for that. The
  training stream later reads them, or else the host's arrays.
"""

import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from gradientmail.backend.torch.cuda import Room, recorded, side_stream, using
from gradientmail.backend.torch.framework import Tensor, torch

CLONED_BYTES = 96 * 2**20
"""A download clones at most this much. Downloads run in turn, and so share that memory."""
UPLOADED_BYTES = 160 * 2**20
"""All uploads that the training stream has yet to read take at most this much."""


class _Use(NamedTuple):
    """What a stream reads or writes until an event."""

    hosts: Sequence[Tensor]
    """These are held, or their memory would be reused."""
    uploaded_bytes: int = 0


class DeviceCopies:
    """Copies tensors between one CUDA device and the host on side streams, while training goes on.

    ``download`` and ``upload`` may run at the same time.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.room = Room(device)
        self._under_way: dict[Any, _Use] = {}
        self._uploaded = weakref.WeakValueDictionary[int, Tensor]()
        weakref.finalize(self, _await_all, device, self._under_way)

    def download(self, sources: Sequence[Tensor], hosts: Sequence[Tensor]) -> Callable[[], None]:
        """Copy the current ``sources`` into ``hosts``, asynchronously if those are pinned.

        Training thread. The copy is complete when the returned function has returned.
        """
        training = torch.cuda.current_stream(self._device)
        side = side_stream(self._device, "download")
        with using(self._device), torch.cuda.stream(side):
            self._forget_finished()
            side.wait_stream(training)
            try:
                clones = self._made(_clone, sources, CLONED_BYTES if self.room.is_ample else 0)
                for source, clone, host in zip(sources, clones, hosts, strict=True):
                    if clone is None:
                        host.copy_(source, non_blocking=True)
                training.wait_stream(side)
                for clone, host in zip(clones, hosts, strict=True):
                    if clone is not None:
                        host.copy_(clone, non_blocking=True)
            except BaseException:  # such as Ctrl-C, after which a notebook may train on
                training.wait_stream(side)
                raise
            finally:
                done = recorded(side)
                self._under_way[done] = _Use(hosts)

        def wait() -> None:
            with using(self._device):
                done.synchronize()
                self._forget_finished()
            self.room.look()

        return wait

    def upload(self, hosts: Sequence[Tensor]) -> list[Tensor]:
        """Return ``hosts`` on the device as far as it has room, and otherwise in pinned memory.

        Any thread may call this. It waits until the copies are complete.
        """
        side = side_stream(self._device, "upload")
        with using(self._device), torch.cuda.stream(side):
            self._forget_finished()
            most = UPLOADED_BYTES - self._uploaded_bytes()
            try:
                copies = self._made(self._upload, hosts, most if self.room.look() else 0)
            finally:
                recorded(side).synchronize()
            pairs = zip(hosts, copies, strict=True)
            return [_pinned(host) if copy is None else copy for host, copy in pairs]

    def keep_until_read(self, staged: Sequence[Tensor]) -> None:
        """Keep the memory of tensors from reuse until the calling thread's stream has read them.

        Those on the device may be freed at once, so that the training can have their memory.
        """
        self._forget_finished()
        training = torch.cuda.current_stream(self._device)
        uploaded = [tensor for tensor in staged if tensor.is_cuda]
        for tensor in uploaded:
            tensor.record_stream(training)
        hosts = [tensor for tensor in staged if not tensor.is_cuda]
        self._under_way[recorded(training)] = _Use(hosts, sum(x.nbytes for x in uploaded))

    def _uploaded_bytes(self) -> int:
        held = (reference() for reference in self._uploaded.valuerefs())
        being_read = sum(use.uploaded_bytes for use in tuple(self._under_way.values()))
        return being_read + sum(tensor.nbytes for tensor in held if tensor is not None)

    def _upload(self, host: Tensor) -> Tensor:
        copy = host.to(self._device, non_blocking=True)
        self._uploaded[id(copy)] = copy
        return copy

    def _forget_finished(self) -> None:
        for event in tuple(self._under_way):
            if event.query():
                self._under_way.pop(event, None)

    @staticmethod
    def _made(
        copy: Callable[[Tensor], Tensor], tensors: Sequence[Tensor], most_bytes: int
    ) -> list[Tensor | None]:
        """Return a ``copy`` of each of the first tensors that fit, and None for the others."""
        copies: list[Tensor | None] = [None] * len(tensors)
        with suppress(torch.cuda.OutOfMemoryError):
            for index, tensor in enumerate(tensors):
                if 0 < tensor.nbytes <= most_bytes:
                    copies[index] = copy(tensor)
                    most_bytes -= tensor.nbytes
        return copies


def _clone(source: Tensor) -> Tensor:
    return source.new_empty(source.shape).copy_(source)


def _pinned(host: Tensor) -> Tensor:
    """Return ``host`` in pinned memory if possible. A copy from any other blocks its thread."""
    with suppress(RuntimeError):
        return host.pin_memory()
    return host


def _await_all(device: torch.device, under_way: dict[Any, _Use]) -> None:
    with suppress(RuntimeError), using(device):  # the device may be what has failed
        for event in under_way:
            event.synchronize()
