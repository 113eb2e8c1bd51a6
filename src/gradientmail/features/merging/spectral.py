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
from itertools import accumulate
from operator import mul

from gradientmail.backend.base import Array
from gradientmail.utils.fork_safety import lock_over_forks
from gradientmail.utils.pool import PIECE, spread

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


def flatten(buffer: memoryview, shape: tuple[int, ...], bound: float) -> None:
    """Flatten the F32 tensor in ``buffer``, whose norm is 1 at most. A vector stays as it is.

    ``buffer`` may hold only a slice of a tensor of this ``shape``. Its blocks then lie along the
    same side as the whole tensor's, so that even a short slice of an embedding mixes no tokens.
    """
    import numpy as np

    height, width = matrix_shape(shape)
    if min(height, width) < 2:
        return
    matrix = np.frombuffer(buffer, dtype=np.float32).reshape(-1, width)
    is_tall = height > width
    wide = matrix.T if is_tall else matrix
    short, long = wide.shape

    def flatten_stack(cut: tuple[slice, int]) -> None:
        rows, block_rows = cut
        with lock_over_forks():  # OpenBLAS's own locks would stay held in a forked child
            _flatten(wide[rows].reshape(-1, block_rows, long), bound, is_tall=is_tall)

    spread(flatten_stack, _cut(short, part=min(BLOCK, short), most=PIECE // long))


def _cut(size: int, part: int, most: int) -> list[tuple[slice, int]]:
    """Cut ``range(size)`` into slices of about ``most``, each a whole number of equal parts.

    Each slice comes with the size of its parts. That is ``part``, except for a remainder.
    """
    whole = size // part * part
    step = max(most // part, 1) * part
    cuts = [(slice(start, min(start + step, whole)), part) for start in range(0, whole, step)]
    if whole < size:
        cuts.append((slice(whole, size), size - whole))
    return cuts


def _flatten(blocks: Array, bound: float, *, is_tall: bool) -> None:
    """Apply the formula in place to a stack of blocks, each cut into tiles of ``BLOCK²``.

    If the matrix ``is_tall``, the blocks are views of its transpose.
    """
    import numpy as np

    count, rows, columns = blocks.shape
    pieces = [
        blocks[:, :, cut].reshape(count, rows, -1, width).swapaxes(1, 2)
        for cut, width in _cut(columns, part=BLOCK**2 // rows, most=PIECE // rows)
    ]
    gram: Array = sum((tiles @ tiles.swapaxes(2, 3)).sum(1) for tiles in pieces)
    identity = np.eye(rows, dtype=np.float32)
    square = (gram * identity).sum((1, 2))[:, None, None]
    is_flattened = square > LEAST
    gram = np.where(is_flattened, gram, identity) / np.where(is_flattened, square, rows)
    root = _inverse_root(gram, identity)
    root = root / np.sqrt(((root @ gram) * root).sum((1, 2)))[:, None, None]
    if bound < LARGEST_FACTOR:
        root = _smooth_minimum(root, bound, identity)
    root = np.where(is_flattened, root, identity)[:, None]
    for tiles in pieces:
        # With the same order in memory as the tiles, each pass below reads both arrays in a row.
        flattened = np.empty_like(tiles)
        if is_tall:  # ``root`` is symmetric
            np.matmul(tiles.swapaxes(2, 3), root, out=flattened.swapaxes(2, 3))
        else:
            np.matmul(root, tiles, out=flattened)
        limit = tiles  # its old values are not needed again, so it saves an allocation
        np.abs(limit, out=limit)
        np.multiply(limit, GROWTH, out=limit)
        np.minimum(flattened, limit, out=flattened)
        np.negative(limit, out=limit)
        np.maximum(flattened, limit, out=tiles)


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
