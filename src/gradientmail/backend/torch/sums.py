"""Float64 sums over CPU tensors. Large tensors are first summed by rows in fp32, for speed."""

import math

from gradientmail.backend.torch.chunks import Tensor, chunks, pieces, scratch, torch

ROW = 256
"""A dot product is summed in fp32 in rows of this many products. The total's relative error is
1e-10 to 1e-8. If all values are equal, it can reach 3e-7, since every row rounds the same way."""

NORM = 64
"""A sum of squares is computed from the fp32 norms of rows of this many elements. That is as
accurate as a dot product in rows of ``ROW``, because PyTorch adds at most eight elements of such a
row one after another."""

ROWS_FROM = 2**16
"""Tensors with fewer than this many elements are summed entirely in float64."""


class RowSums:
    """Accumulates ``Σ x·y`` over pieces. It sums each row in fp32, and the rows in float64."""

    def __init__(self, like: Tensor, size: int, *, squares: bool = False) -> None:
        """Prepare to sum tensors as large as ``like``, in pieces of ``size`` elements.

        With ``squares``, each call of ``add`` must pass the same piece as both ``x`` and ``y``.
        ``add`` then takes the norms of the rows, which needs one pass and no memory for products.
        """
        self._product = None if squares else scratch(like, size=size)
        self._row = NORM if squares else ROW
        self._rows = torch.empty(like.numel() // self._row, dtype=torch.float32, device="cpu")
        self._parts = iter(pieces(self._rows, size // self._row))
        self._count, self._tail = like.numel(), 0.0

    def add(self, x: Tensor, y: Tensor) -> None:
        """Add the products of the next two F32 pieces."""
        whole = x.numel() // self._row * self._row
        if whole < x.numel():  # the last piece ends with an incomplete row
            self._tail += exact_dot(x[whole:], y[whole:])
            x, y = x[:whole], y[:whole]
        if not whole:
            return
        product = self._product
        if product is None:
            torch.linalg.vector_norm(x.view(-1, NORM), dim=1, out=next(self._parts))
            return
        if whole < product.numel():
            product = product[:whole]
        torch.sum(torch.mul(x, y, out=product).view(-1, ROW), dim=1, out=next(self._parts))

    def total(self) -> float | None:
        """The sum, or None if fp32 overflow or underflow may have affected it.

        Underflow loses less than 2e-38 per element. The sum is trusted if it is much larger than
        this loss over all elements.
        """
        rows = (part.double() for part in pieces(self._rows))
        if self._product is None:
            rows = map(torch.square, rows)
        total = self._tail + sum(float(part.sum()) for part in rows)
        return total if math.isfinite(total) and abs(total) > 1e-28 * self._count else None


def exact_dot(x: Tensor, y: Tensor) -> float:
    """``Σ x·y`` in float64."""
    total = 0.0
    for a, b in chunks(x, y):
        left = a.double()
        total += float((left * (left if x is y else b.double())).sum())
    return total
