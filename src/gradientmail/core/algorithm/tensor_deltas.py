"""A merge rule's input: one tensor's pseudo-gradients (deltas), summed in bounded memory."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

from gradientmail.backend.base import Array, Backend
from gradientmail.core.algorithm.precision import Encoded, format_of, fp32_array
from gradientmail.utils.buffers import HOST, Take
from gradientmail.utils.pool import each_piece
from gradientmail.utils.schema import TensorSpec

NOISE = 2.0**-23
"""An fp32 sum of ``n`` unit vectors has a rounding error of at most ``(n + 1)·NOISE``."""
EPSILON = 1e-12
"""The smallest norm that a vector is divided by, to make it a unit vector."""


@dataclass(frozen=True)
class Delta:
    """One node's finite pseudo-gradient for a whole fragment, still encoded as it was uploaded."""

    tensors: Encoded
    squares: Mapping[str, float]
    """The sum of squares of each tensor."""
    weight: float

    @cached_property
    def norm(self) -> float:
        """The norm over all tensors."""
        return math.sqrt(math.fsum(self.squares.values()))


@dataclass(frozen=True, slots=True)
class DeltaSum:
    """A weighted sum of one tensor's pseudo-gradients. Its value is ``factor · array``."""

    factor: float
    array: Array
    buffer: memoryview | None
    """The F32 bytes of ``array``, which a rule may change. In a round of one delta it is None,
    since ``array`` is then that delta itself."""
    norm: float
    rounding_error: float
    """If ``norm`` is no greater than this, the deltas have canceled."""


class TensorDeltas:
    """All nodes' pseudo-gradients (deltas) for one tensor in a round, as a merge rule gets them.

    Each list has an entry for each pseudo-gradient that is not zero.
    """

    def __init__(
        self,
        spec: TensorSpec,
        deltas: Sequence[Delta],
        backend: Backend,
        take: Take,
        spare: memoryview | None = None,
    ) -> None:
        """The first ``sum`` is written into ``spare``, if it is given, instead of a new buffer."""
        self.spec = spec
        self.backend = backend
        self.take = take
        """Returns a buffer of this many bytes, for a result."""
        self.learners = len(deltas)
        """The number of deltas in the round, including those that are zero for this tensor."""
        self._nonzero = [delta for delta in deltas if delta.squares[spec.name]]
        self._pair_products: float | None = None
        self._spare = spare

        total_weight = math.fsum(delta.weight for delta in deltas)
        self.norms = [math.sqrt(delta.squares[spec.name]) for delta in self._nonzero]
        self.shares = [delta.weight / total_weight for delta in self._nonzero]
        """Each delta's share of the round's weight."""
        self.mean_norm = math.sumprod(self.shares, self.norms)
        """The weighted mean of the deltas' norms."""

    def mean_factors(self) -> list[float]:
        """Return each delta's factor in the weighted mean."""
        return [share * self.headroom() for share in self.shares]

    def direction_factors(self) -> list[float]:
        """Return each delta's factor in the weighted mean of their unit vectors."""
        pairs = zip(self.shares, self.norms, strict=True)
        return [share / max(norm, EPSILON) for share, norm in pairs]

    def headroom(self) -> float:
        """Return a factor just below 1 if rounding up might give infinity, and otherwise 1."""
        return 1.0 - (self.learners + 4) * NOISE if self.mean_norm >= 2.0**127 else 1.0

    def piece(self, number: int, start: int, stop: int) -> Array:
        """Read the flat elements of one delta from ``start``, a multiple of 32, to ``stop``."""
        return self._nonzero[number].tensors.piece(self.backend, self.spec, start, stop, HOST.take)

    def sum(self, factors: Sequence[float]) -> DeltaSum:
        """Sum the deltas, each times its factor. They are decoded one piece at a time."""
        rounding_error = (self.learners + 1) * NOISE * math.sumprod(factors, self.norms)
        if self.learners == 1:
            (factor,) = factors
            array = self._nonzero[0].tensors.whole(self.backend, self.spec, self.take)
            return DeltaSum(factor, array, None, factor * self.norms[0], rounding_error)

        buffer = self._spare or self.take(4 * self.spec.count)
        self._spare = None
        array = self.backend.array(buffer, "F32", self.spec.shape)
        write_sum = self._sum_two if len(self._nonzero) == 2 else self._sum_many

        def sum_piece(start: int, stop: int) -> tuple[float, float]:
            out = self.backend.array(buffer[4 * start : 4 * stop], "F32", (stop - start,))
            pair_products = write_sum(factors, start, stop, out)
            return self.backend.sum_of_squares(out), pair_products

        squares, pair_products = zip(*each_piece(sum_piece, self.spec.count), strict=True)
        self._pair_products = math.fsum(pair_products)
        return DeltaSum(1.0, array, buffer, math.sqrt(math.fsum(squares)), rounding_error)

    def pair_products(self) -> float:
        """Return this tensor's part of ``Σ uᵢ·uⱼ`` over all ``i ≠ j``, for the round's cosine.

        ``sum`` computes it on the way, so that the deltas are decoded only once.
        """
        if self._pair_products is None and len(self._nonzero) > 1:
            self.sum(self.shares)
        return self._pair_products or 0.0

    def _sum_two(self, factors: Sequence[float], start: int, stop: int, out: Array) -> float:
        """Write a piece of the sum of two deltas. Return its part of ``pair_products``."""
        first, second = self._nonzero
        x = self.piece(0, start, stop)
        y = self.piece(1, start, stop)
        self.backend.combine(((factors[0], x), (factors[1], y)), out)
        return 2 * self.backend.dot(x, y) / first.norm / second.norm

    def _sum_many(self, factors: Sequence[float], start: int, stop: int, out: Array) -> float:
        """Write a piece of the sum of all deltas. Return its part of ``pair_products``."""
        backend = self.backend
        piece = replace(self.spec, shape=(stop - start,))
        blank = partial(fp32_array, backend, piece, HOST.take)
        terms = [delta.tensors.arrays(backend, piece, start) for delta in self._nonzero]
        dtype = format_of(piece, self._nonzero[0].tensors.dtype)
        unit_factors = [1 / delta.norm for delta in self._nonzero]
        unit_sum = blank()
        backend.sum_decoded(terms, dtype, ((factors, out), (unit_factors, unit_sum)), blank)
        products = backend.sum_of_squares(unit_sum)
        if start == 0:  # the terms with i = j are known only for the whole tensor
            name = self.spec.name
            products -= math.fsum(delta.squares[name] / delta.norm**2 for delta in self._nonzero)
        return products
