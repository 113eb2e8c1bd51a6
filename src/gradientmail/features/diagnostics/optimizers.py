"""Passes the first steps of a model's PyTorch optimizer on to the checks that need them.

A session may not know the optimizer, so it examines the first that trains its model.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from gradientmail.features.diagnostics.same_batches import FirstBatches
from gradientmail.features.diagnostics.skipped_steps import SkippedSteps
from gradientmail.utils.step_observer import StepObserver

type StepCheck = Callable[[Sequence[Any]], bool]
"""Gets the model's trained parameters after a step. Returns whether it needs another step."""


class OptimizerWatch:
    """Checks the PyTorch optimizer that trains a session's model, while its owner keeps it alive.

    It hooks nothing itself, since the backend has hooked the model's optimizers.
    """

    def __init__(
        self,
        exchanged: frozenset[int],
        first_batches: FirstBatches,
        skipped_steps: SkippedSteps,
        check: StepCheck | None = None,
    ) -> None:
        """``exchanged`` has the ``id`` of each of the model's parameters."""
        self.exchanged = exchanged
        self.is_waiting = True
        self.skipped_steps = skipped_steps
        self._first_batches = first_batches
        self._check = check
        self._optimizer_id: int | None = None
        self._observer = StepObserver(after=self._after_step)

    def _after_step(self, optimizer: Any) -> None:
        self.skipped_steps.note_step(optimizer)
        if self.is_waiting:
            self.examine(optimizer)
        if self.is_observing:
            self.run_check(optimizer)
            self.note_gradient(optimizer)

    @property
    def is_observing(self) -> bool:
        """Whether anything is left to find out from the optimizer's steps."""
        return self._check is not None or self._first_batches.wants_norms

    def examine(self, optimizer: Any) -> None:
        """Watch ``optimizer`` from now on, if it trains this model."""
        trained = [tensor for group in optimizer.param_groups for tensor in group["params"]]
        if not self.exchanged.isdisjoint(map(id, trained)):
            self.is_waiting = False
            self._optimizer_id = id(optimizer)

    def run_check(self, optimizer: Any) -> None:
        """Pass the step that ``optimizer`` has made to the ``StepCheck``, while that needs one."""
        check = self._check
        if check is None or id(optimizer) != self._optimizer_id:
            return
        self._check = None
        trained = [tensor for group in optimizer.param_groups for tensor in group["params"]]
        with suppress(Exception):  # training must go on
            if check([tensor for tensor in trained if id(tensor) in self.exchanged]):
                self._check = check

    def note_gradient(self, optimizer: Any) -> None:
        """Pass on the norm of the last dense gradient matrix, which varies with the loss."""
        if id(optimizer) != self._optimizer_id or not self._first_batches.wants_norms:
            return
        torch = sys.modules["torch"]
        trained = [tensor for group in optimizer.param_groups for tensor in group["params"]]
        for tensor in reversed(trained):
            gradient = tensor.grad if id(tensor) in self.exchanged else None
            # The norm of a subclass, such as a sharded tensor, could need the other ranks.
            is_plain = gradient is not None and type(gradient) is torch.Tensor
            if is_plain and tensor.ndim > 1 and tensor.grad.layout == torch.strided:
                self._first_batches.add_norm(tensor.grad.detach().norm())
                return
