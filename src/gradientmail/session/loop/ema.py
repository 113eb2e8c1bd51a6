"""Advances an exponential moving average (EMA) of the weights over the steps of other nodes.

If the weights θ stay the same for k updates with decay d, the average a becomes
``θ + dᵏ·(a − θ)``. That takes one pass over the weights, however large k is.
"""

import math
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from gradientmail.backend.torch.optimizers import is_finite
from gradientmail.backend.torch.samples import sample_of
from gradientmail.backend.torch.shards import local, resharding
from gradientmail.events import AverageNotUpdated, Callback
from gradientmail.events.reporting import logger

WATCHED_STEPS = 128
"""The script's own updates are observed for at most this many steps, as that waits for the GPU."""

_MISMATCH = (
    "ema must hold the parameters of the model or of exactly one module in it, or the trainable "
    "ones, in the same order. The shapes of its {} tensors do not fit that"
)


class MovingAverage:
    """Advances the script's EMA of the weights over the steps that other nodes make.

    The script still updates the EMA after its own steps.
    """

    def __init__(self, model: nn.Module, average: Any, decay: float | None, emit: Callback) -> None:
        """Raise ``TypeError`` or ``ValueError`` unless ``average`` matches ``model``."""
        if decay is None or not 0 <= decay <= 1:
            raise ValueError(f"ema= needs ema_decay=, from 0 to 1 for each step, not {decay!r}")
        if not (callable(average) or isinstance(average, Iterable)):
            raise TypeError(
                "ema must be the averaged copy of the model, a list of its parameters, or a "
                f"function that returns such a list, not a {type(average).__name__}"
            )
        modules = [module for module in (model, average) if isinstance(module, nn.Module)]
        self._reshard = resharding(nn.ModuleList(modules))
        """After an evaluation, FSDP2 still shows whole tensors. All ranks must call this."""
        self._average = list(average) if isinstance(average, Iterator) else average
        self._decay = decay
        self._emit = emit
        self._is_observed = True
        self._steps = 0
        """The script's steps that were observed."""
        self._updates: list[int] = []
        """Those of them in which it has updated the average."""
        self._sample: Tensor | None = None
        self._owed = 0.0
        """The other nodes' steps that are not applied yet."""
        self._reshard()
        averaged = _tensors_of(self._current())
        own = set(map(id, model.parameters()))
        self.is_in_model = not own.isdisjoint(map(id, averaged))
        """Whether it is a frozen part of the model, and so is also copied between the nodes."""
        self._averaged_part = _original_of(averaged, model)
        """The model, or the module in it whose parameters the average mirrors."""

    @contextmanager
    def following_join(self) -> Generator[None]:
        """If the EMA equals the model, keep the two equal, unless the run has an EMA of its own."""
        self._reshard()
        is_copy = all(torch.equal(old, new.to(old)) for old, new in self._pairs())
        before = sample_of([old for old, _ in self._pairs()])
        yield
        if is_copy and torch.equal(before, sample_of([old for old, _ in self._pairs()])):
            for old, new in self._pairs():
                old.copy_(new)

    def advance(self, steps: float) -> None:
        """Add this many steps of other nodes, once it is known how often the script updates."""
        self._reshard()
        self._owed += steps
        if not self._is_observed or not self._steps:
            self._apply()

    def end_step(self) -> None:
        """Observe whether the script has updated the average in the step that has just ended."""
        self._reshard()
        if not self._is_observed:
            return
        averaged, weights = zip(*self._pairs(), strict=True)
        before = self._sample
        self._sample = sample_of(averaged)
        self._steps += 1
        if before is not None and not torch.equal(before, self._sample):
            self._updates.append(self._steps)
            change = self._sample - before
            if self._has_learned_decay(change, sample_of(weights) - before):
                self.settle()
        if self._steps == WATCHED_STEPS:
            self.settle()

    def settle(self) -> None:
        """Stop observing the script, and apply the steps that are owed."""
        self._reshard()
        if self._is_observed and self._steps > 2 and not self._updates:
            self._emit(AverageNotUpdated(steps=self._steps))
        self._is_observed = False
        self._apply()

    def reset_not_finite(self) -> None:
        """Replace the averages that are not finite by the model's weights."""
        self._reshard()
        for old, new in self._pairs():
            if not is_finite([old]):
                local(old).copy_(local(new))

    def _interval(self) -> int | None:
        """The steps between two of the script's updates, once it has shown the same twice."""
        match self._updates:
            case [*_, second, third] if third - second == 1:
                return 1
            case [*_, first, second, third] if third - second == second - first:
                return third - second
            case _:
                return None

    def _has_learned_decay(self, change: Tensor, gap: Tensor) -> bool:
        """Spread the decay over the steps of an update, if the update shows that it is for one."""
        interval = self._interval()
        if interval is None or interval == 1:
            return interval == 1
        forgotten = float(change.dot(gap) / gap.dot(gap))
        if math.isclose(forgotten, 1 - self._decay**interval, rel_tol=0.25):
            return True
        if not math.isclose(forgotten, 1 - self._decay, rel_tol=0.25):  # as in a warmup
            return False
        self._decay **= 1 / interval
        logger.info(
            "the script updates its average every %d steps, so each step of another node decays it "
            "by %g. To set that yourself, pass it as ema_decay=",
            interval,
            self._decay,
        )
        return True

    def _apply(self) -> None:
        if self._owed > 0:
            for old, new in self._pairs():
                old.lerp_(new.to(old), 1 - self._decay**self._owed)
            self._owed = 0.0

    def _current(self) -> Any:
        """The average as a module, or as its tensors."""
        average: Any = self._average
        return average() if callable(average) and not isinstance(average, nn.Module) else average

    def _pairs(self) -> list[tuple[Tensor, Tensor]]:
        """Pair each EMA tensor that training changes with the model's corresponding tensor."""
        average = self._current()
        averaged = _tensors_of(average)
        weights = _mirrored(averaged, self._averaged_part)
        if weights is None:
            raise ValueError(_MISMATCH.format(len(averaged)))
        pairs: list[tuple[Tensor, Tensor]] = [
            pair for pair in zip(averaged, weights, strict=True) if pair[1].requires_grad
        ]
        if isinstance(average, nn.Module):
            old_buffers = statistics_of(average)
            new_buffers = statistics_of(self._averaged_part)
            if _shapes(old_buffers) == _shapes(new_buffers):
                pairs += zip(old_buffers, new_buffers, strict=True)
        return [(old.detach(), new.detach()) for old, new in pairs]


def _tensors_of(average: Any) -> list[Tensor]:
    return list(average.parameters() if isinstance(average, nn.Module) else average)


def _mirrored(averaged: list[Tensor], module: nn.Module) -> list[Tensor] | None:
    """Return the module's parameters or its trainable ones, whichever have the average's shapes."""
    weights: list[Tensor] = list(module.parameters())
    if len(averaged) != len(weights):
        weights = [weight for weight in weights if weight.requires_grad]
    return weights if _shapes(averaged) == _shapes(weights) else None


def _original_of(averaged: list[Tensor], model: nn.Module) -> nn.Module:
    """Return the model or its one trained module that the average mirrors, such as a student."""
    found: dict[tuple[int, ...], nn.Module] = {}
    for module in model.modules():
        weights = _mirrored(averaged, module) or []
        if any(weight.requires_grad for weight in weights):
            found[tuple(map(id, weights))] = module  # the innermost has no teacher's statistics
    if len(found) != 1:
        raise ValueError(_MISMATCH.format(len(averaged)))
    return found.popitem()[1]


def _shapes(tensors: Iterable[object]) -> list[object]:
    return [getattr(tensor, "shape", None) for tensor in tensors]


def statistics_of(module: nn.Module) -> list[Tensor]:
    """The running means and variances of the norm layers in ``module``."""
    named = ((name.rpartition(".")[2], buffer) for name, buffer in module.named_buffers())
    return [buffer for key, buffer in named if key in ("running_mean", "running_var")]
