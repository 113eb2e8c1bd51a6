"""Notices when other weights, such as a moving average, are swapped into a PyTorch model."""

import torch
from torch import Tensor, nn

from gradientmail.backend.torch.shards import stored

ELEMENTS = 64
"""About so many elements of each parameter are compared. An average differs in almost all."""


class WeightSample:
    """A few elements of each trainable parameter, as this rank holds them now."""

    def __init__(self, model: nn.Module) -> None:
        self._samples = [
            (parameter, _sample(parameter))
            for parameter in model.parameters()
            if parameter.requires_grad and stored(parameter).numel() and not parameter.is_meta
        ]

    def is_unchanged(self) -> bool:
        """Whether the parameters still have the sampled values."""
        return all(torch.equal(_sample(parameter), sample) for parameter, sample in self._samples)


def _sample(parameter: Tensor) -> Tensor:
    values = stored(parameter).detach()
    stride = max(values.numel() // ELEMENTS, 1)
    return values.flatten()[::stride].to("cpu", copy=True)
