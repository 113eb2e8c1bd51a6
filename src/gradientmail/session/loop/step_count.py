"""Groups a script's iterations into optimizer steps, and numbers them as one machine would."""

from gradientmail.session.loop.step_pattern import StepPattern
from gradientmail.session.loop.timeline import Rest


class StepCount:
    """Computes ``Session.global_step`` from the script's iterations and optimizer steps.

    A step that a ``GradScaler`` skips counts too.
    """

    def __init__(self, pattern: StepPattern) -> None:
        self._pattern = pattern
        self.completed = 0
        """The steps of all nodes, up to this node's last optimizer step."""
        self.own = 0
        """The optimizer steps that this node has made."""
        self.open = 0
        """The iterations of this pass since the last optimizer step, including the current one."""
        self.carried = 0
        """The iterations at the end of the last pass that no step has followed."""
        self.previous = 0
        """The value of ``open`` at the last step of this pass; 0 before the first."""

    def at(self, *, is_in_iteration: bool, has_stepped: bool) -> int:
        """Return the run's step. ``has_stepped`` refers to the current iteration."""
        if has_stepped:
            return self.completed + self._ended_steps()
        return self.completed + self._whole_steps(self.open - is_in_iteration)

    def add_iterations(self, iterations: int) -> None:
        """Count iterations of this node. A negative number takes them back."""
        self.open += iterations

    def add_steps(self, steps: int) -> None:
        """Count steps of other nodes. A negative number takes them back."""
        self.completed += steps

    def end_step(self, *, is_idle: bool) -> None:
        """Count the open iterations as a step."""
        if not is_idle:
            self.completed += self._ended_steps()
            self.own += 1
        self.previous = self.open
        self.open = 0
        self.carried = 0

    def end_pass(self) -> None:
        """Carry the open iterations over to the next pass."""
        self.completed += self._whole_steps(self.open)
        self.carried = self._with_carried(self.open)
        if self._pattern.knows_accumulation:
            self.carried %= self._pattern.accumulation
        self.open = 0
        self.previous = 0

    def _ended_steps(self) -> int:
        """The steps in the open iterations: the last one, and any that a scaler has skipped."""
        pattern = self._pattern
        is_rest = pattern.rest is Rest.STEPPED and self.open % pattern.accumulation > 0
        return max(self._whole_steps(self.open) + is_rest, 1)

    def _whole_steps(self, iterations: int) -> int:
        if not self._pattern.knows_accumulation:
            return 0
        return self._with_carried(iterations) // self._pattern.accumulation

    def _with_carried(self, iterations: int) -> int:
        return iterations + (self.carried if self._pattern.rest is Rest.CARRIED else 0)
