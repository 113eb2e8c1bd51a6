"""Merges an embedding table row by row, if each node has trained only some of its rows.

Merged as a whole, a row that one of N nodes has trained would get only ``1/√N`` of that node's
step. So each row keeps the direction of the weighted mean, and gets the mean norm of the nodes that
have moved it.
"""

import math

import numpy as np
from numpy.typing import NDArray

from gradientmail.algorithm.merging.scaled import ScaledDeltas
from gradientmail.arithmetic.chunks import Chunk, each_chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.formulas import scaled
from gradientmail.arithmetic.operations import Combination
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.algorithm.tensor_deltas import NOISE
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
    first = _row_norms(deltas.device, deltas.tensors[0], width, deltas.norms[0])
    if np.mean(first == 0) < UNSHARED:
        return None

    lengths = np.zeros_like(first)
    movers = np.zeros_like(first)
    for number, share in enumerate(deltas.shares):
        delta = deltas.tensors[number]
        norms = _row_norms(deltas.device, delta, width, deltas.norms[number]) if number else first
        lengths += deltas.guarded_shares[number] * norms
        movers += share * (norms > 0)
    if np.mean((first == 0) & (movers > 0)) < UNSHARED:
        return None

    mean = deltas.sum(deltas.guarded_shares)
    norms = _row_norms(deltas.device, mean.tensor, width, mean.norm)
    is_signal = norms > (deltas.learners + 1) * NOISE * lengths  # else the deltas have canceled
    factors = np.divide(lengths, movers * norms, out=np.zeros_like(norms), where=is_signal)
    by_row = factors.astype(np.float32)

    def rescale(chunk: Chunk) -> None:
        own = by_row[chunk.start // width : chunk.stop // width]
        column = chunk.device.put(own.data.cast("B"), "F32").reshape(-1, 1)
        chunk.write(mean.tensor, (chunk.read(mean.tensor).reshape(-1, width) * column).reshape(-1))

    each_chunk(deltas.device, rescale, mean.tensor.size, multiple=width)
    return ((1.0, mean.tensor),)


def _row_norms(device: Device, tensor: Stored, width: int, norm: float) -> NDArray[np.float64]:
    """The norm of each row. Dividing by the tensor's ``norm`` keeps the squares within float32."""

    def squares(chunk: Chunk) -> NDArray[np.float32]:
        rows = scaled(chunk.read(tensor), 1 / (norm or 1.0)).reshape(-1, width)
        return chunk.device.to_numpy(chunk.xp.vecdot(rows, rows))

    found = each_chunk(device, squares, tensor.size, multiple=math.lcm(width, BLOCK))
    return norm * np.sqrt(np.concatenate(found), dtype=np.float64)
