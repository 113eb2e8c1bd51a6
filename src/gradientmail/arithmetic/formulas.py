"""Formulas that several parts of a round share. Their arrays are float32, and of one shape."""

import math
from collections.abc import Iterable, Sequence
from typing import Any

from gradientmail.arithmetic.library import Array


def fp32_factors(scale: float) -> list[float]:
    """Split ``scale`` into factors that each fit into fp32, to be applied one after another.

    Raises ``ValueError`` if ``scale`` is not finite.
    """
    if not math.isfinite(scale):
        raise ValueError(f"a coefficient must be finite, not {scale!r}")
    factors: list[float] = []
    while abs(scale) > 2.0**127:
        factors.append(2.0**100)
        scale *= 2.0**-100
    while 0.0 < abs(scale) < 2.0**-126:
        factors.append(2.0**-100)
        scale *= 2.0**100
    return [*factors, scale]


def scaled(x: Array, scale: float) -> Array:
    """Return ``scale·x`` as a new array. ``scale`` may lie outside the range of float32."""
    for factor in fp32_factors(scale):
        x = x * factor
    return x


def weighted_sums(terms: Iterable[Array], factors: Sequence[Sequence[float]]) -> list[Array]:
    """Return ``Σ cᵢ·xᵢ`` of one or more ``terms``, for each row ``c`` of ``factors``.

    Each product is rounded before it is added, so that exact opposites cancel exactly.
    """
    sums: list[Array] = []
    for index, term in enumerate(terms):
        for number, row in enumerate(factors):
            if index:
                sums[number] += scaled(term, row[index])
            else:
                sums.append(scaled(term, row[index]))
    return sums


def clamped(xp: Any, x: Array, limit: float) -> Array:
    """Return ``x`` within [−limit, limit], with 0 in place of NaN."""
    return xp.clip(xp.where(xp.isnan(x), 0.0, x), -limit, limit)


# How a node loads the global weights Θ (``commit``) into its own weights θ


def carried(commit: Array, theta: Array, origin: Array, share: float) -> Array:
    """Return ``Θ + share·(θ − origin)``: the commit, plus a share of the steps since ``origin``."""
    progress = theta - origin
    progress *= share
    progress += commit
    return progress


def carried_statistic(xp: Any, commit: Array, theta: Array, origin: Array) -> Array:
    """Return ``carried`` with all steps, but between Θ and θ, so that a variance stays positive."""
    moved = carried(commit, theta, origin, 1.0)
    return xp.clip(moved, xp.minimum(commit, theta), xp.maximum(commit, theta))


def mixed(commit: Array, theta: Array, mixing: float) -> Array:
    """Return ``mixing·θ + (1−mixing)·Θ``, which is exact where the two are equal.

    It moves from the one with the larger weight by half their difference, which cannot overflow.
    """
    near, far = (commit, theta) if mixing < 0.5 else (theta, commit)
    return carried(near, far * 0.5, near * 0.5, 2.0 * min(mixing, 1.0 - mixing))
