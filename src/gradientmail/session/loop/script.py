"""``Script``: the objects that a training script has passed to ``Session``, and their hooks."""

from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from gradientmail.backend.torch.optimizers import trained_by
from gradientmail.backend.torch.samples import sample_of
from gradientmail.backend.torch.shards import local
from gradientmail.events import Callback, LoopCaution
from gradientmail.features.admission.jobs import Settings
from gradientmail.session.loop.ema import MovingAverage, statistics_of
from gradientmail.session.loop.optimizer_hooks import OptimizerHooks, StepListener
from gradientmail.session.loop.rates import facts_of
from gradientmail.session.loop.script_schedulers import Schedulers
from gradientmail.session.loop.settings import lasting_settings, model_settings, schedule_settings

STILL_AT_RATE_0 = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
"""These optimizers leave the weights alone if their learning rate is 0. Others may not."""


class Script:
    """A training script's model, optimizers, schedulers and EMA, until they are released."""

    def __init__(
        self,
        model: object,
        *,
        optimizer: object,
        scheduler: object,
        ema: object,
        ema_decay: float | None,
        listener: StepListener,
        emit: Callback,
    ) -> None:
        """Check these arguments of ``Session``, and pass the optimizers' steps to ``listener``."""
        if not isinstance(model, nn.Module):
            raise TypeError(
                f"optimizer= is for a torch.nn.Module. With a {type(model).__name__}, call "
                "session.step after every optimizer step"
            )
        if not _listed(optimizer):
            raise ValueError("optimizer= is an empty list")
        self.optimizers = _listed(optimizer)
        """As the script has passed them, with any wrappers."""
        self.optimizer_facts = facts_of(_listed(optimizer))
        self.schedulers = Schedulers(_listed(scheduler))
        self.ema = None if ema is None else MovingAverage(model, ema, ema_decay, emit)
        self.is_released = False
        self._model = model
        self._emit = emit
        self._trained_modules = [module for module in model.modules() if _trains(module)]
        self._kept: list[tuple[Tensor, Tensor]] = []
        self._is_undone = False
        self._cautions = set[str]()
        self.hooks = OptimizerHooks(model, _listed(optimizer), listener, self.caution)

    def caution(self, caution: LoopCaution) -> None:
        """Warn once of each subject."""
        if caution.subject not in self._cautions:
            self._cautions.add(caution.subject)
            self._emit(caution)

    def default_group(self) -> object:
        """Return the process group of the model's DDP wrapper; None unless it has several ranks."""
        for module in self._model.modules():
            if isinstance(module, nn.parallel.DistributedDataParallel):
                group: Any = module.process_group
                return group if group.size() > 1 else None
        return None

    def mode(self) -> tuple[bool, bool]:
        """Return whether gradients are enabled, and whether the model is in training mode."""
        return torch.is_grad_enabled(), any(module.training for module in self._trained_modules)

    def settings(self, *, has_optimizers: bool) -> Settings:
        """Return the settings that are the same at each start of this job."""
        settings = model_settings(self._model) | schedule_settings(self.schedulers.all)
        if self.schedulers.all:  # otherwise the script may follow any schedule by itself
            settings["schedulers"] = str([type(each).__name__ for each in self.schedulers.all])
        return settings | (lasting_settings(self.hooks.optimizers) if has_optimizers else {})

    @contextmanager
    def joining(self) -> Generator[None]:
        """Wrap the loading of the run's weights."""
        with nullcontext() if self.ema is None else self.ema.following_join():
            yield
        self.hooks.begin_iteration()

    def drop_gradients(self) -> None:
        """Set the gradients to zero, since they belong to weights that were replaced."""
        self._model.zero_grad(set_to_none=False)

    def sample_weights(self) -> Tensor:
        """Return a few of the trained weights, to see later whether they have changed."""
        return sample_of(trained_by(self.hooks.optimizers))

    def reset_not_finite(self) -> None:
        """After a NaN, reset the moving average where it is spoiled."""
        if self.ema is not None:
            self.ema.reset_not_finite()

    def freeze(self) -> None:
        """Remember what a step at a learning rate of 0 would still change, for ``undo_step``."""
        still = () if self.hooks.may_replay else STILL_AT_RATE_0
        others = [each for each in self.hooks.optimizers if type(each) not in still]
        weights = (weight for weight in trained_by(others) if weight.requires_grad)
        tensors = (local(each).data for each in (*statistics_of(self._model), *weights))
        self._kept = [(tensor, tensor.to("cpu", copy=True)) for tensor in tensors]
        self._is_undone = False

    def undo_step(self) -> None:
        """Restore what ``freeze`` has remembered."""
        for tensor, kept in self._kept:
            tensor.copy_(kept)
        self._is_undone = True

    def undo_replay(self, *, is_reported: bool) -> None:
        """Undo a step that may have fired no hook, such as the replay of a CUDA graph.

        Without a report, a change after an undone step is the script's own, and stays.
        """
        if self.hooks.may_replay and (is_reported or not self._is_undone):
            self.undo_step()

    def release(self) -> None:
        """Release all but the optimizers, so that the script can free its model."""
        self.is_released = True
        self._model = nn.Module()
        self._trained_modules.clear()
        self._kept.clear()
        self.schedulers.clear()
        self.ema = None


def _trains(module: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in module.parameters(recurse=False))


def _listed(value: object) -> list[Any]:
    if isinstance(value, (list, tuple)):
        return list(value)
    return [] if value is None else [value]
