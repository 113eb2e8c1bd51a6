"""Float64 sums over CPU tensors. Large tensors are first summed by rows in fp32, for speed."""

import math

from gradientmail.backend.torch.chunks import Tensor, chunks, torch
from gradientmail.utils.pool import SMALL

ROW = 256
"""A dot product is summed in fp32 in rows of this many products. The total's relative error is
1e-10 to 1e-8. If all values are equal, it can reach 3e-7, since every row rounds the same way."""

NORM_ROW = 64
"""A sum of squares is computed from the fp32 norms of rows of this many elements. That is as
accurate as a dot product in rows of ``ROW``, because PyTorch adds at most eight elements of such a
row one after another."""

SERIAL = 2**15 - 1
"""PyTorch sums up to this many elements on one thread, and so always in the same order."""


def piece_dot(x: Tensor, y: Tensor) -> float:
    """``Σ x·y`` of two flat pieces.

    Underflow in fp32 loses less than 2e-38 an element. If that, or overflow, may have affected the
    sum of the rows, it is computed again in float64.
    """
    if x.numel() >= SMALL:
        end = x.numel() // ROW * ROW  # of the last full row
        left = x[:end].float()
        if x is y:
            rows = torch.linalg.vector_norm(left.view(-1, NORM_ROW), dim=1).double().square_()
        else:
            rows = (left * y[:end]).view(-1, ROW).sum(dim=1).double()
        total = float(rows.sum()) + exact_dot(x[end:], y[end:])
        if math.isfinite(total) and abs(total) > 1e-28 * x.numel():
            return total
    return exact_dot(x, y)


def exact_dot(x: Tensor, y: Tensor) -> float:
    """``Σ x·y`` in float64."""
    sums = (float((left.double() * right).sum()) for left, right in chunks(x, y, size=SERIAL))
    return sum(sums, 0.0)
