"""Sets a model's averaged buffers, such as batch norm's statistics, to the nodes' mean.

They get no momentum, which could take a falling variance below zero, and for the same reason no
quantization. Clamping would leave wrong values, and sending values instead of changes would let
constant tables drift. Only norm statistics are averaged by default, since a mean of two codebooks
is no codebook.

When a node loads a commit, its statistics keep the steps since their snapshot, or they would lag
behind the weights. The result stays between the commit and the node's own value.
"""

from collections.abc import Container
from dataclasses import dataclass
from typing import override

from gradientmail.arithmetic.chunks import Chunk
from gradientmail.arithmetic.library import Array
from gradientmail.arithmetic.operations import combined
from gradientmail.core.algorithm.outer import OuterStep, Transition
from gradientmail.core.algorithm.precision import format_of, theta_is_master
from gradientmail.utils.schema import TensorSpec


class ExactSpec(TensorSpec):
    """A tensor whose pseudo-gradients and updates stay F32, even if the run quantizes the others.

    Rounding the change of a running variance could make the variance negative.
    """

    is_exact = True


@dataclass(frozen=True)
class MeanStep(OuterStep):
    """An outer step whose result is the learners' mean. It needs η = 1 and β = 0."""

    @override
    def moved(self, chunk: Chunk, spec: TensorSpec, change: Transition) -> tuple[Array, Array]:
        """Return ``Θ − Δ`` as the new master.

        With β = 0, no later step depends on the momentum. It is set to how far the master moved,
        as in a Nesterov step with β = 0, because ``verify`` compares the two.
        """
        if not self._starts_from_theta(spec):
            return super().moved(chunk, spec, change)
        delta = combined(chunk, change.deltas[spec.name])
        theta = chunk.read(change.old.theta[spec.name])
        if change.final:
            return change.old.read_momentum(chunk, spec.name), theta - delta
        return chunk.read(change.old.master(spec.name)) - theta + delta, theta - delta

    def _starts_from_theta(self, spec: TensorSpec) -> bool:
        """Whether the step must subtract the delta from the old Θ, and not from the old master.

        Learners measure their deltas from Θ, so their mean is ``Θ − Δ``. The master differs from Θ
        by a rounding error, which could make a small variance negative. Only a tensor with rounded
        updates still starts from its master, so that later updates make up for their rounding.
        """
        if theta_is_master(spec, self.commit_dtype):
            return False
        return self.commit_dtype is None or format_of(spec, self.commit_dtype) == "F32"


def step_of(trained: OuterStep, spec: TensorSpec, averaged: Container[str]) -> OuterStep:
    """The outer step of one tensor: ``trained``, unless it is one of the ``averaged`` buffers.

    Buffers are statistics and are not trained, so they are set to the learners' weighted mean
    (η = 1, β = 0). Momentum could push a running variance below zero.
    """
    mean = MeanStep(lr=1.0, momentum=0.0, commit_dtype=trained.commit_dtype)
    return mean if spec.name in averaged else trained
