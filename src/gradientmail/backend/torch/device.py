"""Computes rounds in PyTorch: on the CPU, or on a side stream of a CUDA device."""

from collections.abc import Generator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, override

from gradientmail.arithmetic.accelerator import LEAST_ON_GPU, Accelerator
from gradientmail.arithmetic.library import Array, ArrayLibrary
from gradientmail.backend.torch import codecs
from gradientmail.backend.torch.cuda import Room, recorded, side_stream, to_host, using
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.utils.buffers import BufferPool

DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
CUDA_CHUNK = 2**22
"""With its intermediate results, a chunk of this many elements takes about 200 MiB."""


class TorchLibrary(ArrayLibrary):
    """PyTorch's functions under NumPy's names. New tensors are made on ``device``."""

    def __init__(self, device: torch.device) -> None:
        super().__init__(torch, DTYPES)
        self._device = device
        # A script may let float32 matrices be multiplied with 10 bits, on all threads.
        self.matmul_dtype = torch.float64

    @override
    def from_numbers(self, values: Sequence[Any]) -> Tensor:
        return torch.tensor(values, dtype=torch.float32, device="cpu").to(self._device)

    @override
    def astype(self, x: Tensor, dtype: Any) -> Tensor:
        return x if x.dtype == dtype else x.to(dtype)

    @override
    def vecdot(self, x: Tensor, y: Tensor) -> Tensor:
        if x is y:  # one pass over the elements, and not three
            return torch.linalg.vector_norm(x, dim=1).square_()
        return super().vecdot(x, y)

    def zeros(self, size: int, dtype: Any) -> Tensor:
        """Return a flat tensor of zeros."""
        return torch.zeros(size, dtype=dtype, device=self._device)

    def max(self, x: Tensor, axis: int, *, keepdims: bool) -> Tensor:
        """Return the largest values along an axis."""
        return x.amax(axis, keepdims)

    def take(self, table: Tensor, indices: Tensor, axis: int) -> Tensor:
        """Return the entries of ``table`` at flat ``indices``."""
        return table.index_select(axis, indices.int())

    def pad(self, x: Tensor, widths: Sequence[tuple[int, int]]) -> Tensor:
        """Add zeros before and after each axis."""
        return torch.nn.functional.pad(x, [width for axis in reversed(widths) for width in axis])


class TorchDevice(Accelerator):
    """PyTorch on the CPU, whose tensors are views of the buffers."""

    name = "PyTorch's CPU"

    def __init__(self) -> None:
        self.xp = TorchLibrary(torch.device("cpu"))

    @override
    def scope(self) -> AbstractContextManager[object]:
        return nullcontext()

    @override
    def put(self, buffer: memoryview, dtype: str) -> Tensor:
        return torch.frombuffer(buffer, dtype=self.xp.dtypes[dtype])

    @override
    def get(self, copies: Sequence[tuple[Tensor, memoryview]]) -> None:
        for tensor, buffer in [(tensor.contiguous(), buffer) for tensor, buffer in copies]:
            torch.frombuffer(buffer, dtype=tensor.dtype).copy_(tensor, non_blocking=True)

    @override
    def to_numpy(self, array: Tensor) -> Array:
        return array.numpy()

    @override
    def encode_f4(self, values: Tensor) -> tuple[Tensor, Tensor]:
        return codecs.encode_f4(self.xp, values)


class CudaDevice(TorchDevice):
    """A CUDA device, on a stream that the training never waits for."""

    chunk_size = CUDA_CHUNK
    least_size = LEAST_ON_GPU
    out_of_memory = torch.cuda.OutOfMemoryError

    def __init__(self, device: torch.device, room: Room, pinned: BufferPool) -> None:
        self.name = str(device)
        self.xp = TorchLibrary(device)
        self.take = pinned.take
        self._device = device
        self._room = room

    @override
    def has_room(self) -> bool:
        return self._room.look()

    @override
    @contextmanager
    def scope(self) -> Generator[None]:
        with using(self._device), torch.cuda.stream(side_stream(self._device, "rounds")):
            try:
                yield
            finally:
                self._wait()

    @override
    def put(self, buffer: memoryview, dtype: str) -> Tensor:
        return super().put(buffer, dtype).to(self._device, non_blocking=True)

    @override
    def to_numpy(self, array: Tensor) -> Array:
        on_host = to_host(array)
        self._wait()
        return on_host.numpy()

    def _wait(self) -> None:
        recorded(torch.cuda.current_stream(self._device)).synchronize()
