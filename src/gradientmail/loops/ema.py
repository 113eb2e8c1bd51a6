"""Advances an exponential moving average (EMA) of the weights over the steps of other nodes.

If the weights θ stay the same for k updates with decay d, the average a becomes
``θ + dᵏ·(a − θ)``. That takes one pass over the weights, however large k is.
"""

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from gradientmail.backend.statistics import is_running_statistic


class MovingAverage:
    """The script's EMA of a model. The script still updates it after each of its own steps."""

    def __init__(self, model: nn.Module, average: Any, decay: float | None) -> None:
        """Raise ``TypeError`` or ``ValueError`` unless ``average`` matches ``model``."""
        if decay is None or not 0 <= decay <= 1:
            raise ValueError(f"ema= needs ema_decay=, from 0 to 1 for each step, not {decay!r}")
        if not isinstance(average, (nn.Module, Iterable)):
            raise TypeError(
                "ema must be the averaged copy of the model, or a list of its parameters, not a "
                f"{type(average).__name__}"
            )
        self._model = model
        self._average = average if isinstance(average, (nn.Module, list)) else list(average)
        self._decay = decay
        self._pairs()

    @contextmanager
    def following_join(self) -> Generator[None]:
        """If the EMA equals the model, keep the two equal while the run's weights are loaded."""
        is_copy = all(torch.equal(old, new.to(old)) for old, new in self._pairs())
        yield
        if is_copy:
            for old, new in self._pairs():
                old.copy_(new)

    def advance(self, steps: float) -> None:
        """Apply this many updates with the model's present weights."""
        for old, new in self._pairs():
            old.lerp_(new.to(old), 1 - self._decay**steps)

    def _pairs(self) -> list[tuple[Tensor, Tensor]]:
        """Pair each EMA tensor that training changes with the model's corresponding tensor."""
        average = self._average
        averaged = list(average.parameters()) if isinstance(average, nn.Module) else average
        weights = list(self._model.parameters())
        if len(averaged) != len(weights):
            weights = [weight for weight in weights if weight.requires_grad]
        if _shapes(averaged) != _shapes(weights):
            raise ValueError(
                "ema must hold the model's parameters, or its trainable ones, in the same order. "
                f"The shapes of its {len(averaged)} tensors match neither"
            )
        pairs: list[tuple[Tensor, Tensor]] = [
            pair for pair in zip(averaged, weights, strict=True) if pair[1].requires_grad
        ]
        if isinstance(average, nn.Module):
            old_buffers = statistics_of(average)
            new_buffers = statistics_of(self._model)
            if _shapes(old_buffers) == _shapes(new_buffers):
                pairs += zip(old_buffers, new_buffers, strict=True)
        return [(old.detach(), new.detach()) for old, new in pairs]


def _shapes(tensors: Iterable[object]) -> list[object]:
    return [getattr(tensor, "shape", None) for tensor in tensors]


def statistics_of(module: nn.Module) -> list[Tensor]:
    """The running means and variances of the norm layers in ``module``."""
    return [buffer for name, buffer in module.named_buffers() if is_running_statistic(name)]
