"""How the deltas of a round become one (decoupled DiLoCo, arXiv 2604.21428).

Each learner's delta ``v`` has the weight ``w = tokens² / steps``. Each tensor is merged separately.
Norms are Euclidean and computed in float64.

* weighted mean: ``Δ = Σ wᵢ·vᵢ / Σ wᵢ``
* RDA: ``Δ = (Σ wᵢ‖vᵢ‖ / Σ wᵢ) · φ(Σ wᵢ·φ(vᵢ) / Σ wᵢ)`` with ``φ(x) = x / max(‖x‖, 1e-12)``

``Spectral`` applies ``spectral.py`` to the result of RDA, unless that is ``SHORT``.

Once the norms are known, both formulas are linear in the tensors. With ``pᵢ = wᵢ / Σ wᵢ``,
``αᵢ = pᵢ / max(‖vᵢ‖, 1e-12)`` and ``S = Σ αᵢ·vᵢ``, RDA is ``Δ = (Σ pᵢ‖vᵢ‖ / max(‖S‖, 1e-12)) · S``.

``S`` is summed in fp32. If its length is below the rounding error of that sum, the directions have
canceled, and ``S`` counts as zero. Otherwise ``φ`` would scale rounding noise up to full length.

A round's record holds a ``cosine``: the mean cosine similarity over all pairs of the ``n`` deltas,
each taken as one vector over the whole fragment. With their unit vectors ``uᵢ`` (zero for a zero
delta), it is ``(‖Σ uᵢ‖² − Σ ‖uᵢ‖²) / (n(n−1))``, which takes one pass over each delta.
"""

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property

from gradientmail.algorithm.diloco import Rda, Spectral, WeightedMean
from gradientmail.algorithm.precision import Encoded, Take
from gradientmail.algorithm.spectral import flatten
from gradientmail.backend.base import Array, Backend, Combination
from gradientmail.runtime.buffers import HOST
from gradientmail.runtime.pool import each_piece, each_tensor
from gradientmail.schema import TensorSpec

EPSILON = 1e-12
"""The smallest norm that ``φ`` divides by."""

NOISE = 2.0**-23
"""An fp32 sum of ``n`` unit vectors has a rounding error of at most ``(n + 1)·NOISE``."""

SHORT = 0.002
"""A tensor's delta is short below this share of the tensor's norm, times the root of its steps.

That tells fine-tuning from training anew. A flat spectrum shortens the strongest
directions, and so slows nodes whose steps are small already.
"""
YOUNG = 60
"""After so many commits of a fragment, short deltas are flattened too. By then the momentum is
full, and pretraining gains from a flat spectrum also when its learning rate has fallen."""


def contribution_weight(tokens: int, steps: int) -> float:
    """``tokens² / steps``, or 0 for a contribution without tokens or without steps."""
    return tokens * tokens / steps if steps > 0 and tokens > 0 else 0.0


@dataclass(frozen=True)
class Delta:
    """One learner's finite delta, as it came."""

    tensors: Encoded
    squares: Mapping[str, float]
    weight: float
    scale: float = 1.0
    """The guard's factor, from 0 to 1. An averaged buffer is scaled only by 0."""
    steps: int = 1

    @cached_property
    def norm(self) -> float:
        """The norm over all tensors, without ``scale``."""
        return math.sqrt(math.fsum(self.squares.values()))


@dataclass(frozen=True, slots=True)
class Merge:
    """The merge of one or more deltas. Equal deltas in the same order give equal bytes."""

    method: Rda | Spectral | WeightedMean
    deltas: Sequence[Delta]
    backend: Backend
    take: Take
    """Supplies the accumulator of each tensor."""
    averaged: Container[str] = ()
    """These tensors get the weighted mean, whatever the ``method``."""
    theta: Mapping[str, Array] | None = None
    """The parameters that the deltas start from. Without them, ``Spectral`` is that of runs before
    version 0.5.0: it flattens short deltas too, and does not bound its factors."""
    commits: int = 0
    """Those of the fragment so far."""

    def run(
        self, specs: Sequence[TensorSpec], use: Callable[[TensorSpec, Combination], object]
    ) -> float | None:
        """Pass each merged tensor to ``use``, on any thread. Return the cosine, if there is one."""

        def merge(spec: TensorSpec) -> float:
            merged, pairs = self._tensor(spec)
            use(spec, merged)
            return pairs

        pairs, count = math.fsum(each_tensor(merge, specs).values()), len(self.deltas)
        return min(max(pairs / (count * (count - 1)), -1.0), 1.0) if count > 1 else None

    def _tensor(self, spec: TensorSpec) -> tuple[Combination, float]:
        """One merged tensor, and its part of the sum of ``uᵢ·uⱼ`` over all pairs."""
        name, count, is_direct = spec.name, len(self.deltas), self._is_direct(spec)
        total = math.fsum(one.weight for one in self.deltas)
        if not (moved := [one for one in self.deltas if one.squares[name]]):
            return (), 0.0
        norms = [math.sqrt(one.squares[name]) for one in moved]
        scales = (1.0 if one.scale and name in self.averaged else one.scale for one in moved)
        shares = [one.weight / total * scale for one, scale in zip(moved, scales, strict=True)]
        radius = math.sumprod(shares, norms)
        # Rounding must neither lift a value near fp32's limit to infinity, nor a variance's delta
        # above the old variance, which would leave a negative one.
        is_tight = radius >= 2.0**127 or (count > 1 and is_direct and name.endswith("running_var"))
        headroom = 1.0 - is_tight * (count + 4) * NOISE
        if is_direct:
            factors = [share * headroom for share in shares]
        else:
            factors = [
                x.weight / total / max(n, EPSILON) for x, n in zip(moved, norms, strict=True)
            ]
        if count == 1:  # the sum is the delta times its factor
            out = moved[0].tensors.whole(self.backend, spec, self.take)
            back, norm, pairs = factors[0], factors[0] * norms[0], 0.0
        else:
            buffer, back = self.take(4 * spec.count), 1.0
            out = self.backend.array(buffer, "F32", spec.shape)
            norm, pairs = self._sum(spec, moved, factors, buffer)
            if isinstance(self.method, Spectral) and not is_direct:
                self._flatten(spec, buffer, radius)
        if is_direct:
            return ((back, out),), pairs
        if norm <= (count + 1) * NOISE * math.sumprod(factors, norms):
            return (), pairs
        return ((back * radius * headroom / max(norm, EPSILON), out),), pairs

    def _flatten(self, spec: TensorSpec, buffer: memoryview, radius: float) -> None:
        """Apply ``Spectral`` to the direction in ``buffer`` of a delta whose norm is ``radius``."""
        if self.theta is None:
            flatten(buffer, spec.shape, math.inf)
        elif self.commits >= YOUNG or radius >= self._short(self.theta[spec.name]):
            flatten(buffer, spec.shape, len(self.deltas))

    def _short(self, tensor: Array) -> float:
        """The norm below which a delta of ``tensor`` is short."""
        steps = max(one.steps for one in self.deltas)
        return SHORT * math.sqrt(steps * self.backend.sum_of_squares(tensor))

    def _sum(
        self, spec: TensorSpec, deltas: Sequence[Delta], factors: Sequence[float], out: memoryview
    ) -> tuple[float, float]:
        """Write the deltas' sum with these factors; return its norm, and its part of the pairs."""
        backend = self.backend

        def of_two(start: int, stop: int, total: Array) -> float:
            x, y = (one.tensors.piece(backend, spec, start, stop, HOST.take) for one in deltas)
            backend.combine(((factors[0], x), (factors[1], y)), total)
            return 2 * backend.dot(x, y) / deltas[0].norm / deltas[1].norm

        def of_many(start: int, stop: int, total: Array) -> float:
            units = backend.array(HOST.take(4 * (stop - start)), "F32", (stop - start,))
            staging = cache(HOST.take)  # one buffer for all deltas
            for place, (one, factor) in enumerate(zip(deltas, factors, strict=True)):
                x = one.tensors.piece(backend, spec, start, stop, staging)
                backend.accumulate(total, x, keep=min(place, 1.0), scale=factor)
                backend.accumulate(units, x, keep=min(place, 1.0), scale=1 / one.norm)
            own = 0.0 if start else math.fsum(x.squares[spec.name] / x.norm**2 for x in deltas)
            return backend.sum_of_squares(units) - own

        def of_piece(start: int, stop: int) -> tuple[float, float]:
            total = backend.array(out[4 * start : 4 * stop], "F32", (stop - start,))
            pairs = (of_two if len(deltas) == 2 else of_many)(start, stop, total)
            return backend.sum_of_squares(total), pairs

        squares, pairs = map(math.fsum, zip(*each_piece(of_piece, spec.count), strict=True))
        return math.sqrt(squares), pairs

    def _is_direct(self, spec: TensorSpec) -> bool:
        """Whether a tensor takes the weighted mean.

        A tensor of one element always does. Its direction is just its sign, so under RDA the
        weights alone would decide the merged sign, whatever the sizes of the deltas.
        """
        if isinstance(self.method, WeightedMean) or spec.count == 1 or spec.name in self.averaged:
            return True
        return isinstance(self.method, Rda) and self.method.direct_pattern in spec.name.lower()
