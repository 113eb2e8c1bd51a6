"""Flattens a merged matrix's singular values for ``Spectral``, after IsoLoCo (arXiv 2607.03011).

A few directions dominate the mean of many pseudo-gradients. Evening out its singular values moves
the model along the others too. The matrix is cut along its shorter side into blocks ``X`` of up to
64 rows, so that time and memory are linear::

    X ← c · (X·Xᵀ + λ·‖X‖²·I)^(−1/2) · X        with the c that keeps ‖X‖

A singular value σ is thus multiplied by ``f = c / √(σ² + λ·‖X‖²)``, at most by ``√(1 + 1/λ)``. So
long a step overshoots where few directions matter, as in an output layer. Therefore ``f`` is
bounded by the number of pseudo-gradients ``n``, whose sum would go about that far. A smooth minimum
needs no eigenvectors::

    f ← (f + n − |f − n|) / 2        with |d| ≈ (d² + ½) / √(d² + 1)

Last, each element is clipped to 1024 times its former size, so that weights that nobody moved, such
as pruned ones, stay still.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from operator import mul

from gradientmail.arithmetic.chunks import Chunk, each_chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.library import Array, ArrayLibrary
from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.fork_safety import lock_over_forks

BLOCK = 64
"""The rows of a block. OpenBLAS multiplies squares of this size without waking other threads."""
DAMPING = 1 / 128
"""The λ of the formula, which keeps tiny singular values from growing without limit."""
LARGEST_FACTOR = math.sqrt(1 + 1 / DAMPING)
GROWTH = 1024
"""An element grows by at most this factor. Unlike a test for zero, such a bound does not depend on
how the merge was rounded."""
LEAST = 1e-30
"""Up to this sum of squares, fp32 cannot hold ``X·Xᵀ``, and ``X`` stays as it is."""


def matrix_shape(shape: tuple[int, ...]) -> tuple[int, int]:
    """The squarest matrix that a tensor reshapes to, wherever a framework puts its channels."""
    count = math.prod(shape)
    row_counts = accumulate(shape, mul, initial=1)
    candidates = [(rows, count // max(rows, 1)) for rows in row_counts]
    return min(candidates, key=max)


def flatten(device: Device, tensor: Stored, shape: tuple[int, ...], bound: float) -> None:
    """Flatten the F32 matrix ``tensor``, whose norm is 1 at most, in place.

    It may be only a slice of a tensor of this ``shape``. Its blocks then lie along the same side as
    the whole tensor's, so that even a short slice of an embedding mixes no tokens.
    """
    import numpy as np

    whole_height, width = matrix_shape(shape)
    is_tall = whole_height > width
    side = min(BLOCK, width if is_tall else tensor.size // width)
    tiling = _Tiling(width, side, is_tall)

    def gram_of(chunk: Chunk) -> Array:
        gram = _gram(chunk.xp, tiling.cut(chunk.xp, chunk.read(tensor)))
        return chunk.device.to_numpy(gram)

    def each_band(work: Callable[[Chunk], Array]) -> list[Array]:
        return each_chunk(device, _over_forks(work), tensor.size, multiple=tiling.rows * width)

    # A tall matrix's blocks are groups of columns, and so have a part in each chunk.
    grams = each_band(gram_of)
    gram = np.ascontiguousarray(np.sum(grams, axis=0) if is_tall else np.concatenate(grams))

    def roots_of(chosen: Device) -> Array:
        blocks = chosen.put(gram.data.cast("B"), "F32").reshape(gram.shape)
        return chosen.to_numpy(_flattening(chosen.xp, blocks, bound))

    roots = np.ascontiguousarray(device.run(_over_forks(roots_of), tensor.size))

    def apply(chunk: Chunk) -> None:
        xp = chunk.xp
        values = chunk.read(tensor)
        tiles = tiling.cut(xp, values)
        first = 0 if is_tall else chunk.start // (side * width)
        own = roots[first : first + tiles.shape[0]]
        root = chunk.device.put(own.data.cast("B"), "F32").reshape(-1, 1, side, side)
        flattened = tiling.joined(_product(xp, root, tiles, is_tall=is_tall), values.shape[0])
        limit = xp.abs(values)
        limit *= GROWTH
        flattened = xp.minimum(flattened, limit)
        limit *= -1
        chunk.write(tensor, xp.maximum(flattened, limit))

    each_band(apply)


def _over_forks[T](work: Callable[[T], Array]) -> Callable[[T], Array]:
    """Make a fork wait for ``work``, since OpenBLAS's own locks would stay held in the child."""

    def guarded(argument: T) -> Array:
        with lock_over_forks():
            return work(argument)

    return guarded


@dataclass(frozen=True)
class _Tiling:
    """Cuts whole rows of a matrix into tiles of about ``BLOCK²`` elements, padded with zeros.

    The tiles have the shape (blocks, tiles of a block, ``side``, length). Those of a matrix that
    ``is_tall`` are transposed views.
    """

    width: int
    side: int
    """The rows of a block, or its columns if the matrix ``is_tall``."""
    is_tall: bool

    @property
    def rows(self) -> int:
        """The matrix's rows in one tile."""
        return BLOCK**2 // self.side if self.is_tall else self.side

    def cut(self, xp: ArrayLibrary, values: Array) -> Array:
        """Return the tiles of flat ``values``."""
        matrix = values.reshape(-1, self.width)
        height = matrix.shape[0]
        rows = min(self.rows, height) if self.is_tall else self.rows
        columns = self.side if self.is_tall else min(BLOCK**2 // self.side, self.width)
        if height % rows or self.width % columns:
            matrix = xp.pad(matrix, [(0, -height % rows), (0, -self.width % columns)])
        tiles = matrix.reshape(-1, rows, matrix.shape[1] // columns, columns).swapaxes(1, 2)
        return tiles.swapaxes(0, 1).swapaxes(2, 3) if self.is_tall else tiles

    def joined(self, tiles: Array, size: int) -> Array:
        """Undo ``cut`` for ``size`` elements."""
        if self.is_tall:
            tiles = tiles.swapaxes(0, 1).swapaxes(2, 3)
        matrix = tiles.swapaxes(1, 2).reshape(-1, tiles.shape[1] * tiles.shape[3])
        return matrix[: size // self.width, : self.width].reshape(-1)


def _gram(xp: ArrayLibrary, tiles: Array) -> Array:
    """Return ``X·Xᵀ`` of each block."""
    precise = xp.astype(tiles, xp.matmul_dtype)
    return xp.astype((precise @ precise.swapaxes(2, 3)).sum(1), xp.float32)


def _product(xp: ArrayLibrary, root: Array, tiles: Array, *, is_tall: bool) -> Array:
    """Return ``root·X`` for symmetric roots, in the same order in memory as the tiles."""
    root = xp.astype(root, xp.matmul_dtype)
    precise = xp.astype(tiles, xp.matmul_dtype)
    product = (precise.swapaxes(2, 3) @ root).swapaxes(2, 3) if is_tall else root @ precise
    return xp.astype(product, xp.float32)


def _identity(side: int) -> list[list[bool]]:
    return [[row == column for column in range(side)] for row in range(side)]


def _flattening(xp: ArrayLibrary, gram: Array, bound: float) -> Array:
    """Return the matrix that flattens each block, given its ``X·Xᵀ``."""
    side = gram.shape[1]
    gram = xp.astype(gram, xp.matmul_dtype)
    identity = xp.astype(xp.constant(_identity, side), xp.matmul_dtype)
    square = (gram * identity).sum((1, 2))[:, None, None]
    is_flattened = square > LEAST
    gram = xp.where(is_flattened, gram, identity) / xp.where(is_flattened, square, side)
    root = _inverse_root(gram, identity)
    root = root / xp.sqrt(((root @ gram) * root).sum((1, 2)))[:, None, None]
    if bound < LARGEST_FACTOR:
        root = _smooth_minimum(root, bound, identity)
    return xp.astype(xp.where(is_flattened, root, identity), xp.float32)


def _smooth_minimum(factors: Array, bound: float, identity: Array) -> Array:
    """The symmetric matrices ``factors``, with their eigenvalues bounded."""
    excess = factors - bound * identity
    square = excess @ excess
    inverse_root = _inverse_root(DAMPING * square, identity) / LARGEST_FACTOR  # of square + I
    return (factors + bound * identity - (square + 0.5 * identity) @ inverse_root) / 2


def _inverse_root(gram: Array, identity: Array) -> Array:
    """``((gram + λ·I) / (1 + λ))^(−1/2)`` for eigenvalues up to 1, by Newton–Schulz steps."""
    rest = (gram + DAMPING * identity) / (1 + DAMPING)
    root: Array = None
    least = math.sqrt(DAMPING / (1 + DAMPING))  # the eigenvalues of √rest lie from this to 1
    while True:
        scale = math.sqrt(3 / (1 + least + least**2))
        step = 1.5 * scale * identity - 0.5 * scale**3 * rest
        root = step if root is None else step @ root
        least = 1.5 * scale * least - 0.5 * (scale * least) ** 3
        if least >= 0.999:
            return root
        rest = step @ rest @ step
