"""Detects an optimizer that pulls the model towards its own copy of the weights.

Commits are written only into the model. An optimizer that keeps a second copy, and moves the model
towards it, therefore undoes the other nodes' progress. Some optimizers keep a copy without doing
so, such as a running average. So a copy counts only once a step has gone in its direction.
"""

from collections.abc import Iterator
from typing import Any

from gradientmail.backend.torch.chunks import Tensor, torch
from gradientmail.backend.torch.samples import sample_of
from gradientmail.backend.torch.shards import local

FIRST_STEPS = 16
"""An optimizer that has no copy after this many steps is no longer observed."""
MOST_STEPS = 128
"""One that has a copy is observed for this many, since reading tensors waits for the device."""
NEAR = 0.5
"""A copy is at most this far from the weights, relative to their norm."""
ALIGNED = 0.7
"""A step goes towards a copy if the cosine between the two directions exceeds this."""
FEWEST_ELEMENTS = 16
"""Smaller tensors are near each other, and aligned, by chance."""


class CopyDetector:
    """Detects whether an optimizer pulls the model towards its own copy of the weights.

    It observes the largest parameter during the optimizer's first steps.
    """

    def __init__(self) -> None:
        self.is_observing = True
        self._steps = 0
        self._weights = torch.empty(0, device="cpu")
        self._gaps: list[Tensor] = []
        """The differences from ``_weights`` to each copy, after the last step."""

    def has_pulled(self, optimizer: Any) -> bool:
        """Call this after each step. Returns whether the model has moved towards a copy."""
        weights, *others = map(sample_of, _matrix_and_state(optimizer))
        moves = (torch.cosine_similarity(weights - self._weights, gap, 0, 0) for gap in self._gaps)
        has_pulled = any(cosine > ALIGNED for cosine in moves)
        gaps = (other - weights for other in others)
        self._gaps = [gap for gap in gaps if gap.norm() < NEAR * weights.norm()]
        self._weights = weights
        self._steps += 1
        limit = MOST_STEPS if self._gaps else FIRST_STEPS
        self.is_observing = not has_pulled and self._steps < limit
        return has_pulled


def _matrix_and_state(optimizer: Any) -> Iterator[list[Tensor]]:
    """Yield the largest parameter, and then each tensor of that shape in the optimizer's state."""
    trained = [tensor for group in optimizer.param_groups for tensor in group["params"]]
    matrix = max(trained, key=lambda tensor: local(tensor).numel() * tensor.requires_grad)
    yield [matrix]
    if matrix.numel() < FEWEST_ELEMENTS:
        return
    for value in optimizer.state.get(matrix, {}).values():
        if isinstance(value, Tensor) and value.shape == matrix.shape and not value.is_sparse:
            yield [value]
