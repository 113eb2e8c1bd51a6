"""A merge rule's input: one tensor's pseudo-gradients (deltas), summed in bounded memory."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial

from gradientmail.arithmetic.chunks import Chunk, each_chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.formulas import weighted_sums
from gradientmail.arithmetic.stored import Stored, blank
from gradientmail.utils.buffers import Take
from gradientmail.utils.schema import TensorSpec

NOISE = 2.0**-23
"""An fp32 sum of ``n`` unit vectors has a rounding error of at most ``(n + 1)·NOISE``."""
EPSILON = 1e-12
"""The smallest norm that a vector is divided by, to make it a unit vector."""


@dataclass(frozen=True)
class Delta:
    """One node's finite pseudo-gradient for a whole fragment, still encoded as it was uploaded."""

    tensors: Mapping[str, Stored]
    squares: Mapping[str, float]
    """The sum of squares of each tensor."""
    weight: float
    """How much it counts in the merge, relative to the round's other pseudo-gradients."""

    @cached_property
    def norm(self) -> float:
        """The Euclidean norm of the pseudo-gradient, over all of its tensors."""
        return math.sqrt(math.fsum(self.squares.values()))


@dataclass(frozen=True, slots=True)
class DeltaSum:
    """A weighted sum of one tensor's pseudo-gradients. Its value is ``factor · tensor``."""

    factor: float
    tensor: Stored
    """An F32 tensor that a rule may change. In a round of one delta, it is that delta itself."""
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
        device: Device,
        take: Take,
        spare: Stored | None = None,
    ) -> None:
        """The first ``sum`` is written into ``spare``, if it is given, instead of a new buffer."""
        self.spec = spec
        self.device = device
        self._take = take
        self.learners = len(deltas)
        """The number of deltas in the round, including those that are zero for this tensor."""
        self._nonzero = [delta for delta in deltas if delta.squares[spec.name]]
        self.tensors = [delta.tensors[spec.name] for delta in self._nonzero]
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
        """Return the factor that keeps a merged tensor finite: 1, or less near fp32's limit."""
        return 1.0 - (self.learners + 4) * NOISE if self.mean_norm >= 2.0**127 else 1.0

    def sum(self, factors: Sequence[float]) -> DeltaSum:
        """Sum the deltas, each times its factor. They are decoded one chunk at a time."""
        rounding_error = (self.learners + 1) * NOISE * math.sumprod(factors, self.norms)
        if self.learners == 1:
            (factor,) = factors
            return DeltaSum(factor, self.tensors[0], factor * self.norms[0], rounding_error)

        out = self._blank()
        write_sum = partial(
            self._sum_two if len(self.tensors) == 2 else self._sum_many, factors, out
        )
        squares, pair_products = zip(*each_chunk(self.device, write_sum, out.size), strict=True)
        self._pair_products = math.fsum(pair_products)
        return DeltaSum(1.0, out, math.sqrt(math.fsum(squares)), rounding_error)

    def _blank(self) -> Stored:
        """Return a tensor for a sum, which a device may have to read and write several times."""
        if self.device.take is not None:
            return blank(self.spec.count, self.device.take)
        spare = self._spare
        self._spare = None
        return spare or blank(self.spec.count, self._take)

    def pair_products(self) -> float:
        """Return this tensor's part of ``Σ uᵢ·uⱼ`` over all ``i ≠ j``, for the round's cosine.

        ``sum`` computes it on the way, so that the deltas are decoded only once.
        """
        if self._pair_products is None and len(self._nonzero) > 1:
            self.sum(self.shares)
        return self._pair_products or 0.0

    def _sum_two(self, factors: Sequence[float], out: Stored, chunk: Chunk) -> tuple[float, float]:
        """Sum a chunk of two deltas. Return its squares and its part of ``pair_products``."""
        first, second = self._nonzero
        x, y = map(chunk.read, self.tensors)
        [total] = weighted_sums((x, y), [factors])
        chunk.write(out, total)
        return chunk.dot(total, total), 2 * chunk.dot(x, y) / first.norm / second.norm

    def _sum_many(self, factors: Sequence[float], out: Stored, chunk: Chunk) -> tuple[float, float]:
        """Write a chunk of all deltas' sum. Return its squares, and its part of the products."""
        unit_factors = [1 / delta.norm for delta in self._nonzero]
        total, unit_sum = chunk.weighted_sums(self.tensors, (factors, unit_factors))
        chunk.write(out, total)
        products = chunk.dot(unit_sum, unit_sum)
        if chunk.start == 0:  # the terms with i = j are known only for the whole tensor
            name = self.spec.name
            products -= math.fsum(delta.squares[name] / delta.norm**2 for delta in self._nonzero)
        return chunk.dot(total, total), products
