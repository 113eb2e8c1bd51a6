"""Merges an embedding table row by row, if each node has trained only some of its rows.

Merged as a whole, a row that one of N nodes has trained would get only ``1/√N`` of that node's
step. So each row keeps the direction of the weighted mean, and gets the mean norm of the nodes that
have moved it.
"""

import numpy as np
from numpy.typing import NDArray

from gradientmail.backend.base import Combination
from gradientmail.core.algorithm.tensor_deltas import NOISE
from gradientmail.features.merging.scaled import ScaledDeltas
from gradientmail.utils.buffers import HOST
from gradientmail.utils.pool import PIECE, spread
from gradientmail.utils.schema import BLOCK
from gradientmail.utils.slices import whole_of

TALL = 16
"""A table has at least this many times as many rows as columns."""
UNSHARED = 1 / 256
"""Its rows are sparse if the first node has left out this share of them, and others have not."""


def merged_by_rows(deltas: ScaledDeltas) -> Combination | None:
    """Merge the deltas of one tensor; None unless it is a table with sparse rows."""
    shape = whole_of(deltas.spec).shape
    if len(shape) != 2 or shape[0] < TALL * shape[1] or len(deltas.norms) < 2:
        return None
    width = shape[1]
    first = _row_norms(deltas, 0, width)
    if np.mean(first == 0) < UNSHARED:
        return None

    lengths = np.zeros_like(first)
    movers = np.zeros_like(first)
    for number, share in enumerate(deltas.shares):
        norms = _row_norms(deltas, number, width) if number else first
        lengths += deltas.guarded_shares[number] * norms
        movers += share * (norms > 0)
    if np.mean((first == 0) & (movers > 0)) < UNSHARED:
        return None

    mean = deltas.sum(deltas.guarded_shares)
    rows = np.frombuffer(mean.buffer or b"", np.float32).reshape(-1, width)
    norms = _norms(rows)
    is_signal = norms > (deltas.learners + 1) * NOISE * lengths  # else the deltas have canceled
    factors = np.divide(lengths, movers * norms, out=np.zeros_like(norms), where=is_signal)
    np.multiply(rows, factors[:, None], out=rows, casting="unsafe")
    return ((1.0, mean.array),)


def _row_norms(deltas: ScaledDeltas, number: int, width: int) -> NDArray[np.float64]:
    """The norm of each row of one delta, which is decoded a piece at a time."""
    count = deltas.spec.count
    step = max(PIECE // (BLOCK * width), 1) * BLOCK * width

    def of_piece(start: int) -> NDArray[np.float64]:
        stop = min(start + step, count)
        buffer = HOST.take(4 * (stop - start))
        out = deltas.backend.array(buffer, "F32", (stop - start,))
        deltas.backend.combine(((1.0, deltas.piece(number, start, stop)),), out)
        return _norms(np.frombuffer(buffer, np.float32).reshape(-1, width))

    return np.concatenate(spread(of_piece, range(0, count, step)))


def _norms(rows: NDArray[np.float32]) -> NDArray[np.float64]:
    return np.sqrt(np.einsum("ij,ij->i", rows, rows, dtype=np.float64))
