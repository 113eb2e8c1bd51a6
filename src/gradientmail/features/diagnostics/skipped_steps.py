"""Fails a node whose optimizer skips every step, as a ``GradScaler`` does once the loss is NaN.

Its weights stay finite, so nothing else notices, and the run would count steps that train nothing.
"""

import math
import sys
from collections.abc import Callable
from typing import Any

from gradientmail.core.learner.counts import Counts
from gradientmail.errors import TrainingIncomplete

FIRST_PATIENCE = 8
MOST_SKIPPED = 32
"""A ``GradScaler`` halves its scale at each skipped step, and has 2**16 at first."""


class SkippedSteps:
    """Counts the consecutive steps that have a gradient of NaN or infinity, and no update.

    It looks at gradients only after some batches without an update, and stops at the first finite
    one. Accumulation then makes it wait twice as long the next time.
    """

    def __init__(self, model: object) -> None:
        """It does nothing unless ``model`` is a PyTorch module."""
        torch = sys.modules.get("torch")
        tensors = model.parameters() if torch and isinstance(model, torch.nn.Module) else ()
        # A NaN spreads backwards, so the first parameter gets it from anywhere in the model.
        self._first: Any = next((tensor for tensor in tensors if tensor.requires_grad), None)
        self._patience = FIRST_PATIENCE
        self._batches = 0
        self._has_stepped = False
        self._found_inf: Any = None
        self._reading: Any = None
        self._hook: Any = None
        self._skipped = 0

    def note_step(self, optimizer: object) -> None:
        """Note a step. A ``GradScaler`` lets a fused optimizer make it, but without effect."""
        self._has_stepped = True
        self._found_inf = getattr(optimizer, "found_inf", None)
        if self._hook is not None and not self._has_overflowed():
            self.stop()

    def count(self, batches: int) -> None:
        """Count the script's batches or steps, and watch the gradients if they bring no update."""
        self._batches += batches
        if self._batches < self._patience or self._first is None:
            return
        is_stalled = not self._has_stepped or self._had_overflowed()
        self._batches = 0
        self._has_stepped = False
        if is_stalled and self._hook is None and self._first.requires_grad:
            self._hook = self._first.register_hook(self._check)

    def stop(self) -> None:
        """Stop watching the gradients."""
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
            self._skipped = 0
            self._patience *= 2

    def _had_overflowed(self) -> bool:
        """Whether the last step was skipped or, rather than wait for a GPU, the last one known."""
        if not hasattr(self._found_inf, "device"):
            return self._has_overflowed()
        from gradientmail.backend.torch.cuda import Reading

        earlier = self._reading
        self._reading = Reading(self._found_inf)
        arrived = (one for one in (self._reading, earlier) if one and one.is_ready())
        return bool(float(next(arrived, 0)))

    def _has_overflowed(self) -> bool:
        return self._found_inf is not None and bool(self._found_inf)

    def _check(self, gradient: Any) -> None:
        if _is_finite(gradient):
            self.stop()
            return
        self._skipped += _is_finite(self._first.grad)  # otherwise this step was counted before
        if self._skipped >= MOST_SKIPPED:
            self.stop()
            raise TrainingIncomplete(
                f"the optimizer has skipped {MOST_SKIPPED} steps in a row, as a GradScaler does, "
                "because their gradients were NaN or infinite. The run stays open. Lower the "
                "learning rate or train in bfloat16, and restart the node"
            )


def _is_finite(gradient: Any) -> bool:
    float32 = sys.modules["torch"].float32
    return gradient is None or math.isfinite(gradient.detach().sum(dtype=float32))


class StepReporter:
    """Passes on how many steps a learner has counted, whenever it does more than count."""

    def __init__(self, counts: Counts, note_steps: Callable[[int], None]) -> None:
        self._counts = counts
        self._note_steps = note_steps
        self._noted = 0

    def note_act(self) -> None:
        """Pass on the steps since the last call."""
        self._note_steps(self._counts.step - self._noted)
        self._noted = self._counts.step
