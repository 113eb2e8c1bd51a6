"""Cuts CPU tensors into pieces that fit into the processor's second-level cache.

For fewer than 32,768 elements, PyTorch computes on the calling thread and leaves its other threads
idle. Pieces therefore stay below that size. If PyTorch has only one thread anyway, they are four
times as large, which saves calls.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, repeat

from gradientmail.backend.base import fp32_factors
from gradientmail.errors import MissingExtra

try:
    import torch
    from torch import Tensor
except ModuleNotFoundError as error:
    raise MissingExtra("torch", "torch") from error


CHUNK = 31 * 1024
"""A piece has this many elements. That is below PyTorch's threshold of 32,768, and a multiple of
both the F4 block size and the row sizes in ``sums.py``."""


VIEWS = 32
"""``cut`` makes this many views at a time. Making them one by one takes nearly twice as long."""


def piece_size() -> int:
    """The number of elements per piece for the next pass, a multiple of ``CHUNK``.

    Call it once per pass, since PyTorch's number of threads may change at any time.
    """
    return 4 * CHUNK if torch.get_num_threads() == 1 else CHUNK


def cut(flat: Tensor, size: int) -> Iterator[Tensor]:
    """Cut a flat array into pieces of ``size`` elements. It makes ``VIEWS`` of them at a time.

    Making all at once would create thousands of objects and trigger the garbage collector.
    """
    if flat.numel() <= VIEWS * size:
        return iter(flat.split(size))
    return chain.from_iterable(some.split(size) for some in flat.split(VIEWS * size))


def pieces(x: Tensor, size: int = CHUNK) -> Iterable[Tensor]:
    """Flat pieces of a contiguous array, in order. An empty array has none."""
    if x.numel() <= size:  # cutting costs more than adding two small arrays does
        return (x.view(-1),) if x.numel() else ()
    return cut(x.view(-1), size)


def chunks(*arrays: Tensor, size: int = CHUNK) -> Iterator[tuple[Tensor, ...]]:
    """Yield tuples of matching pieces of arrays of equal size."""
    return zip(*(pieces(array, size) for array in arrays), strict=True)


def scratch(like: Tensor, dtype: torch.dtype = torch.float32, size: int = CHUNK) -> Tensor:
    """Memory for one piece of ``like``."""
    return torch.empty(min(like.numel(), size), dtype=dtype, device="cpu")


def again(memory: Tensor, like: Tensor) -> Iterable[Tensor]:
    """Yield the scratch ``memory`` once for each piece of ``like``, cut to that piece's size.

    It makes at most one view, because a view costs a quarter of the time of adding two pieces.
    """
    whole, rest = divmod(like.numel(), max(memory.numel(), 1))
    return chain(repeat(memory, whole), (memory[:rest],) if rest else ())


def fp32_pieces(x: Tensor, size: int = CHUNK) -> Iterable[Tensor]:
    """The pieces of ``x`` in F32. A converted piece is valid only until the next one is taken."""
    if x.dtype == torch.float32:
        return pieces(x, size)
    return map(torch.Tensor.copy_, again(scratch(x, size=size), x), pieces(x, size))


def constant(value: float, dtype: torch.dtype = torch.float32) -> Tensor:
    """``value`` as a tensor. PyTorch would convert a Python number again for every piece."""
    return torch.tensor(value, dtype=dtype, device="cpu")


def factors(scale: float) -> list[Tensor]:
    """The ``fp32_factors`` of ``scale``, as tensors."""
    return [constant(factor) for factor in fp32_factors(scale)]
