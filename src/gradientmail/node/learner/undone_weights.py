"""Fails a node whose steps undo the global weights that it loads.

An optimizer that keeps a copy of the weights out of the session's reach writes that copy back into
the model. That shows as one step which takes back a load, and is far longer than the next.
Gradients have no such effect: if they oppose a load, they do so over several steps.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from gradientmail.backend.base import Parameters

FEWEST_ELEMENTS = 32
"""Smaller tensors move in opposite directions by chance."""
ENOUGH_ELEMENTS = 256
STEPS = 12
"""A load is watched for this many steps. Lookahead returns to its copy after five to ten."""
LOADS = 6
"""This many loads are watched, if they come within about ``USES`` calls of ``observe``."""
USES = 200
ALIGNED = 0.95
"""A step takes back a load if the cosine between the two is below the negative of this."""
SHARE = 0.3
"""It must also be this share of the load's length, and ``LEAP`` times that of the next step."""
LEAP = 4

UNDONE = (
    "a step has undone the global weights that this node had just loaded into {name!r}, so the "
    "script or its optimizer keeps a copy of the weights, such as Lookahead's or master weights. "
    "Pass the outermost optimizer as optimizer=, or make the copy the session's model. If this is "
    "intended, pass follow_copies=False"
)


class UndoneWeights:
    """Follows one parameter through a node's first loads, and the steps after them."""

    def __init__(self, parameters: Parameters, fail: Callable[[Exception], None]) -> None:
        """Call it before the run's weights are loaded."""
        self._parameters = parameters
        self._fail = fail
        trained = [spec for spec in parameters.schema if spec.name not in parameters.averaged]
        probe = min(trained, key=lambda spec: (-min(spec.count, ENOUGH_ELEMENTS), spec.count))
        self._name = probe.name
        self._uses_left = USES if probe.count >= FEWEST_ELEMENTS else 0
        self._loads_left = LOADS
        self._loads: dict[int, Any] = {}
        """By the step at which they came, the changes that recent loads have made."""
        self._step = 0
        self._leap = 0.0
        """The length of the last step, if it has taken back a load."""
        self._values = self._sample() if self._uses_left else None

    @property
    def wants_next_step(self) -> bool:
        """Whether ``observe`` should be called after the next step."""
        return bool(self._loads)

    def observe(self, step: int) -> None:
        """Call it before and after each load, and after the steps that ``wants_next_step``."""
        self._uses_left -= not self._loads
        if self._values is None or not (self._loads or min(self._uses_left, self._loads_left) > 0):
            self._values = None
            return
        before = self._values
        self._values = self._sample()
        if self._values is None or self._values.shape != before.shape:
            self._loads.clear()
            return
        with np.errstate(all="ignore"):
            self._note(step, self._values - before)
        self._step = step
        self._loads = {at: load for at, load in self._loads.items() if step <= at + STEPS}

    def forget(self, step: int) -> None:
        """Forget the loads so far, since a checkpoint of this ``step`` has replaced them."""
        self._loads.clear()
        self._step = step
        self._values = None if self._values is None else self._sample()

    def _note(self, step: int, change: Any) -> None:
        length = float(np.linalg.norm(change))
        if not length > 0:
            return
        if step == self._step:
            if self._loads_left > 0 or step in self._loads:
                self._loads_left -= step not in self._loads
                self._loads[step] = self._loads.get(step, 0.0) + change
        elif length * LEAP < self._leap:
            self._loads.clear()
            self._values = None
            self._fail(ValueError(UNDONE.format(name=self._name)))
        else:
            is_leap = step == self._step + 1 and any(
                _undoes(change, x) for x in self._loads.values()
            )
            self._leap = length if is_leap else 0.0

    def _sample(self) -> Any:
        values = self._parameters.sample(self._name)
        if values is None or values.size < FEWEST_ELEMENTS:
            return None
        return values.ravel()[:: values.size // ENOUGH_ELEMENTS | 1].astype(np.float64)


def _undoes(step: Any, load: Any) -> bool:
    """Whether a step takes back a load. A shift of all elements alike would show too little."""
    step = step - step.mean()
    lengths = np.linalg.norm(step), np.linalg.norm(load)
    return lengths[0] > SHARE * lengths[1] and -step @ load > ALIGNED * lengths[0] * lengths[1] > 0
