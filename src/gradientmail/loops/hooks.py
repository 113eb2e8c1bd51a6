"""Observes the steps of PyTorch optimizers through their public hooks."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any
from weakref import WeakValueDictionary

import torch

from gradientmail.loops.rates import innermost, scale_rates


class OptimizerHooks:
    """Records which optimizers have stepped, and scales their learning rates."""

    def __init__(
        self,
        optimizers: Sequence[Any],
        *,
        before_step: Callable[[bool], None],
        after_step: Callable[[], None],
        factor: Callable[[], float],
    ) -> None:
        """``before_step`` is told whether that optimizer is in ``stepped`` already.

        Raises ``TypeError`` if one of the ``optimizers`` does not support hooks.
        """
        self.stepped = set[int]()
        """The ``id`` of each optimizer that has stepped since the caller cleared this set."""
        self._before_step = before_step
        self._after_step = after_step
        with ExitStack() as undo:
            for optimizer in map(innermost, optimizers):
                self._register(optimizer, undo)
                scale_rates(optimizer, torch.compiler.disable(factor), undo)
            self._undo = undo.pop_all()

    def _register(self, optimizer: Any, undo: ExitStack) -> None:
        earlier = _by_optimizer.get(id(optimizer))
        if earlier is self:
            raise ValueError("optimizer= lists the same optimizer twice")
        if earlier is not None:  # a notebook's cell is run again
            earlier.remove()
        try:
            undo.callback(optimizer.register_step_pre_hook(self._before).remove)
            undo.callback(optimizer.register_step_post_hook(self._after).remove)
        except AttributeError:
            raise TypeError(
                "optimizer must be a torch.optim.Optimizer that supports step hooks, or a list of "
                f"them, not a {type(optimizer).__name__}. Otherwise leave it out, and call "
                "session.step after every optimizer step"
            ) from None
        _by_optimizer[id(optimizer)] = self
        undo.callback(_by_optimizer.pop, id(optimizer), None)

    @torch.compiler.disable
    def _before(self, optimizer: object, *_: object) -> None:
        self._before_step(id(optimizer) in self.stepped)

    @torch.compiler.disable
    def _after(self, optimizer: object, *_: object) -> None:
        self.stepped.add(id(optimizer))
        self._after_step()

    def remove(self) -> None:
        """Leave the optimizers as they were."""
        self._undo.close()


_by_optimizer = WeakValueDictionary[int, OptimizerHooks]()
