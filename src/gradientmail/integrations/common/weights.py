"""Detects changes in a PyTorch model's tensors by comparing samples of their elements."""

import torch
from torch import Tensor, nn

from gradientmail.backend.torch.samples import elements_of


class WeightSample:
    """A copy of a few elements of each trainable parameter on this rank, to detect a change."""

    def __init__(self, model: nn.Module) -> None:
        trainable = (parameter for parameter in model.parameters() if parameter.requires_grad)
        self._samples = [(parameter, elements_of(parameter)) for parameter in trainable]

    def is_unchanged(self) -> bool:
        """Whether the parameters still have the sampled values."""
        return all(
            torch.equal(elements_of(parameter), sample) for parameter, sample in self._samples
        )


def seem_equal(first: Tensor, second: Tensor) -> bool:
    """Compare samples, with a tolerance for another dtype or a moving average's rounding errors."""
    ours = elements_of(first)
    theirs = elements_of(second)
    return ours.shape == theirs.shape and torch.allclose(ours, theirs, rtol=0.01, atol=1e-6)
