"""Observes the steps of PyTorch optimizers through their public hooks."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any, Protocol
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from gradientmail.backend.torch.optimizers import trained_by
from gradientmail.backend.torch.samples import elements_of
from gradientmail.events import LoopCaution
from gradientmail.events.reporting import logger
from gradientmail.session.loop import cautions
from gradientmail.session.loop.optimizer_settings import stepping
from gradientmail.session.loop.rates import scale_own_rates
from gradientmail.utils.step_observer import StepObserver

CONVINCING = 3
"""After this many replays in a row, every iteration without a hook counts as one."""
LONG_GAP = 64
"""This many iterations without a hook are more than scripts usually accumulate."""


class ReplayDetector:
    """Detects an optimizer step that fires no hook, as in a CUDA graph's replay, by the weights.

    A replay changes most of the weights. So does a forward pass that normalizes them, so the script
    must also have called ``Session.step``, or have gone without a hook for long.

    Reading the weights waits for the device. So they are read only while a loop has gone without a
    hook for longer than ever before, and only until it has shown that it replays its steps.
    """

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self._weights = [weight for weight in weights if weight.requires_grad]
        self._gap = 0
        """The iterations since the last one that fired a hook."""
        self._longest_gap = -1
        """The longest gap between two hooks; −1 before the first hook."""
        self._replays = 0
        self._samples: list[Tensor] | None = None
        self.has_changed = False
        """Whether any weight has ever changed in an iteration without a hook."""

    def begin_iteration(self) -> None:
        """Remember the weights, if the next iteration is to be checked."""
        is_checked = self._gap > self._longest_gap and self._replays < CONVINCING
        self._samples = list(map(elements_of, self._weights)) if is_checked else None

    def note_hook(self) -> None:
        """End an iteration that has fired an optimizer's hook."""
        has_replayed = self._replays and self._gap >= LONG_GAP
        self._longest_gap = max(self._longest_gap, 0 if has_replayed else self._gap)
        self._gap = 0
        self._replays = 0

    def has_replayed(self, *, is_reported: bool) -> bool:
        """End an iteration that has fired no hook, and return whether it has made a step."""
        self._gap += 1
        if self._samples is not None:
            pairs = zip(self._samples, map(elements_of, self._weights), strict=True)
            changes = [not torch.equal(old, new) for old, new in pairs if len(old)]
            is_step = any(changes) and 2 * sum(changes) >= len(changes)
            self.has_changed |= any(changes)  # another optimizer may train only a head
            if is_reported or self._gap > LONG_GAP:
                self._replays = self._replays + 1 if is_step else 0
        return self._replays > 0


class StepListener(Protocol):
    """What the hooks call in each step of an optimizer that the session was given."""

    def is_training(self, optimizer: object) -> bool:
        """Whether the step that begins is training. Otherwise the hooks leave it alone."""
        ...

    def before_step(self, optimizer: object, is_repeated: bool) -> None:
        """The step ``is_repeated`` if the optimizer's last one was not counted yet."""
        ...

    def rate_factor(self) -> float:
        """Return the factor for this step's learning rate."""
        ...

    def momentum_power(self) -> float:
        """Return the power for this step's momentum."""
        ...

    def after_step(self, optimizer: object) -> None:
        """The optimizer has updated the weights."""
        ...

    def after_unknown_step(self, optimizer: object) -> None:
        """The iteration's first step on the model was one of an optimizer that was not given."""
        ...

    def after_replay(self) -> None:
        """A step has fired no hook, so its learning rate was not scaled."""
        ...


class OptimizerHooks:
    """Records which optimizers have stepped, and scales their learning rates and momenta.

    It hooks only these optimizers, until the weights change without them. From then on it records
    any optimizer that trains the model, or a script that replaces its own would lose its training.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizers: Sequence[Any],
        listener: StepListener,
        warn: Callable[[LoopCaution], None],
    ) -> None:
        """Register the hooks. Raises ``TypeError`` if an optimizer does not support them."""
        self.stepped = set[int]()
        """The ``id`` of each optimizer that has stepped since the last ``take_step``."""
        self.fired = 0
        """The number of steps of any optimizer so far."""
        self.optimizers = stepping(optimizers)
        self._given = set(map(id, self.optimizers))
        self._is_training = True
        """The listener's answer for the latest step."""
        self._parameters = set(map(id, model.parameters()))
        self._replays = ReplayDetector(trained_by(self.optimizers))
        self._has_fired = False
        """Whether a step was taken from ``stepped`` since the last ``end_iteration``."""
        self._is_replayed = False
        self._has_replayed = False
        self.is_reported = False
        """Whether the script calls ``Session.step``."""
        self._found_inf: Any = None
        self._warn = warn
        self._reported_samples: int | None = None
        self._listener = listener
        self._factor = torch.compiler.disable(
            lambda: listener.rate_factor() if self._is_training else 1.0
        )
        self._power = torch.compiler.disable(
            lambda: listener.momentum_power() if self._is_training else 1.0
        )
        self._unscale: dict[int, Callable[[], None]] = {}
        self._observer = StepObserver(before=self._before, after=self._after)
        with ExitStack() as undo:
            undo.callback(self._observer.remove)
            for optimizer in self.optimizers:
                self._register(optimizer, undo)
            self._undo = undo.pop_all()

    def _register(self, optimizer: Any, undo: ExitStack) -> None:
        earlier = _by_optimizer.get(id(optimizer))
        if earlier is self:
            raise ValueError("optimizer= lists the same optimizer twice")
        if earlier is not None:  # a notebook's cell is run again
            earlier.remove()
        try:  # in this order, ``_before`` sees the script's own settings
            self._observer.hook(optimizer)
            self._unscale[id(optimizer)] = scale_own_rates(
                optimizer, self._factor, undo, self._power
            )
        except AttributeError:
            raise TypeError(
                "optimizer must be a torch.optim.Optimizer that supports step hooks, or a list of "
                f"them, not a {type(optimizer).__name__}. Otherwise leave it out, and call "
                "session.step after every optimizer step"
            ) from None
        _by_optimizer[id(optimizer)] = self
        undo.callback(_by_optimizer.pop, id(optimizer), None)

    def _before(self, optimizer: object) -> None:
        if id(optimizer) in self._given:
            self._is_training = self._listener.is_training(optimizer)
            if self._is_training:
                self._listener.before_step(optimizer, id(optimizer) in self.stepped)

    def _after(self, optimizer: object) -> None:
        if id(optimizer) not in self._given:
            self._after_unknown(optimizer)
            return
        if not self._is_training:
            return
        self._unscale[id(optimizer)]()
        self.stepped.add(id(optimizer))
        self.fired += 1
        self._found_inf = getattr(optimizer, "found_inf", None)
        self._listener.after_step(optimizer)

    def _after_unknown(self, optimizer: object) -> None:
        if self.stepped or id(optimizer) in _by_optimizer:
            return
        if not self._parameters.isdisjoint(map(id, trained_by([optimizer]))):
            self.stepped.add(id(optimizer))
            self.fired += 1
            self._listener.after_unknown_step(optimizer)

    def report(self, samples: int | None) -> None:
        """Note that the script has called ``Session.step`` with these ``samples``."""
        self.is_reported = True
        if samples is not None:
            self._reported_samples = (self._reported_samples or 0) + samples

    def take_reported(self) -> int | None:
        """Return the samples that the script has reported since the last call, if any."""
        reported = self._reported_samples
        self._reported_samples = None
        return reported

    @property
    def may_replay(self) -> bool:
        """Whether the next step may fire no hook, and so ignore the session's learning rate."""
        return self._has_replayed or not self.fired

    def was_overflow(self) -> bool:
        """Whether a ``GradScaler`` had a fused optimizer skip its last step. Waits for the GPU."""
        return self._found_inf is not None and bool(self._found_inf)

    def end_iteration(self) -> None:
        """If the iteration has fired no hook, find out whether it has replayed a step."""
        if self.stepped or self._has_fired:
            self._replays.note_hook()
        else:
            self._is_replayed = self._replays.has_replayed(is_reported=self.is_reported)
            if self._is_replayed:
                self._has_replayed = True
                self._listener.after_replay()
            if self._replays.has_changed and not self._observer.has_all:
                self._observer.hook_all()
                logger.info(
                    "the weights have changed without a step of the session's optimizers, so it "
                    "observes all optimizers from now on. If another trains the model, pass it too"
                )

    def begin_iteration(self) -> None:
        """Call this after the session has counted the last step, and may have loaded weights."""
        self._has_fired = False
        self._replays.begin_iteration()

    def take_step(self) -> bool:
        """Return whether an optimizer has stepped since the last call."""
        if not self.stepped:
            is_replayed = self._is_replayed
            self._is_replayed = False
            return is_replayed
        if self._given.isdisjoint(self.stepped):
            self._warn(cautions.UNKNOWN_OPTIMIZER)
        self.stepped.clear()
        self._has_fired = True
        return True

    def remove(self) -> None:
        """Remove the hooks from the optimizers."""
        self._undo.close()
        self.optimizers.clear()
        self._unscale.clear()
        self._replays = ReplayDetector(())


_by_optimizer = WeakValueDictionary[int, OptimizerHooks]()
