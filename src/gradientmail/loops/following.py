"""Advances a script through its planned iterations at the pace of all nodes together.

After each of its steps, the script *skips* the iterations that other nodes have made, and its
schedulers and EMA advance with it. It cannot skip a whole epoch, since scripts divide by their
number of batches. So if the run was already past an epoch when the node joined, or has finished,
the node makes one *idle* step in that epoch: its learning rate is 0, and the run does not count it.
"""

from collections import Counter
from functools import cached_property

from gradientmail.errors import SessionClosed
from gradientmail.events.reporting import logger
from gradientmail.loops.loop import TrainingLoop
from gradientmail.loops.plan import LoopPlan, PlanProgress
from gradientmail.run import lengthening

SMALL_GAP = 0.05
"""A finished plan counts as complete even if this fraction of it is missing from the commits."""
ROUNDING = 0.1
"""The relative difference in total samples that is attributed to rounding by the batch size."""


class PlanFollower:
    """Tracks the script's position in its plan. All ranks must make the same calls."""

    def __init__(self, loop: TrainingLoop, plan: LoopPlan) -> None:
        """Give ``loop`` its plan. The run is not joined until ``begin``."""
        if loop.plan is not None or loop.has_begun:
            raise RuntimeError(
                "call session.shard or session.steps once, before the first step, since it sets "
                "the run's length. Read further training data through session.batches"
            )
        loop.plan = plan
        loop.count_step = self.count_step
        self.loop = loop
        self.plan = plan
        self.position = plan.start
        """The iterations that the script has made or skipped."""
        self.steps = 0
        """The optimizer steps that it has made in this session, including idle ones."""
        self.has_finished = False
        self._session = loop.session
        self._joined_at = plan.start
        self._has_skipped = False
        self._is_in_iteration = False
        self._has_stepped = False
        self._open_iterations = 0
        """The iterations since the last optimizer step."""
        self._step_sizes = Counter[int]()

    @cached_property
    def run(self) -> PlanProgress:
        """The progress of all nodes together."""
        return PlanProgress(self.plan, self._session.total_samples(), self._session.outlook())

    @property
    def accumulation(self) -> int:
        """The usual number of iterations in a step. A ``GradScaler`` makes a few steps longer."""
        sizes = self._step_sizes
        return self.plan.accumulation or max(sizes, key=sizes.__getitem__, default=1)

    @property
    def is_interrupted(self) -> bool:
        """Whether a signal or ``gradientmail stop`` asks this node to leave an unfinished run."""
        outlook = self._session.outlook()
        return outlook.stopping and outlook.progress != 1

    def begin(self) -> None:
        """Join the run, and compare it with the plan. Later calls do nothing."""
        if self.loop.has_begun:
            return
        self._joined_at = self.run.done
        self.loop.has_begun = True
        self._compare_length()
        if self.position - self.run.done > SMALL_GAP * self.plan.stop:
            self.warn(
                f"the script resumes at {self.position / self.plan.stop:.0%} of its training, but "
                f"the run is at {self.run.done / self.plan.stop:.0%}, and continues from there. "
                "If the checkpoint is from another run, start again without it"
            )
            self.position = self.run.done
            self._has_skipped = True

    def begin_iteration(self) -> None:
        """Count the iteration that the script is about to make, and decide whether it is idle."""
        loop = self.loop
        if loop.is_released:
            raise SessionClosed("this loop's session is closed")
        # the script stepped on an epoch's last gradients after the pass ended
        if loop.hooks.stepped:
            self.count_step()
            self._open_iterations = 0
        if not self._open_iterations:
            is_late = self.position + self.accumulation <= self._joined_at
            # The schedulers can catch up only after one step has shown how the script calls them.
            has_stale_rate = self._has_skipped and bool(loop.schedulers) and not self.steps
            loop.is_idle = is_late or has_stale_rate or self.run.done >= self.plan.stop
        for scheduler in loop.schedulers:
            scheduler.begin_iteration(is_idle=loop.is_idle)
        loop.hooks.begin_iteration()
        self._is_in_iteration = True
        self._has_stepped = False
        self._open_iterations += 1
        self.position += 1
        self.run.add(max(self.position - self.run.done, 0 if loop.is_idle else 1))

    def end_iteration(self) -> bool:
        """Return whether the iteration has completed an optimizer step, and count that step."""
        if not self._is_in_iteration:
            return False
        self._is_in_iteration = False
        self.loop.hooks.end_iteration()
        self.count_step()
        has_stepped = self._has_stepped
        for scheduler in self.loop.schedulers:
            scheduler.end_iteration(has_stepped=has_stepped)
        if has_stepped:
            self._step_sizes[self._open_iterations] += 1
            self._open_iterations = 0
        return has_stepped

    def count_step(self) -> None:
        """If an optimizer has stepped, report it to the session, which syncs if a round is due."""
        loop = self.loop
        if loop.is_released or self.has_finished or not loop.hooks.take_step():
            return
        self.steps += 1
        self._has_stepped = True
        reported = loop.take_reported()
        if not loop.is_idle:
            if loop.ema is not None:
                loop.ema.end_step()
            if reported is not None:
                self._session.note({"samples": reported})
            self._count(max(self.run.take_samples(), 1))
            self.run.update(self._session.outlook())

    def skip(self, limit: int) -> None:
        """Skip the whole steps that other nodes have made, up to iteration ``limit`` at most."""
        accumulation = self.accumulation
        skipped = max(min(self.run.done, limit) - self.position, 0)
        if self.run.done < limit:
            skipped -= skipped % accumulation
        self.position += skipped
        self._has_skipped |= skipped > 0
        if skipped and self.loop.ema is not None:
            self.loop.ema.advance(skipped / accumulation)
        if self._has_skipped:
            for scheduler in self.loop.schedulers:
                scheduler.follow(self.plan.steps_before(self.position, accumulation))

    def rewind(self, position: int, done: int) -> None:
        """Undo iterations that made no step, restoring ``position`` and ``run.done``."""
        self._open_iterations = max(self._open_iterations - (self.position - position), 0)
        self.position = position
        self.run.add(done - self.run.done)

    def finish(self) -> None:
        """Close the session at the plan's end, so that the model holds the run's result."""
        if self.has_finished or self.loop.is_released:
            return
        if self.loop.ema is not None:
            self.loop.ema.settle()
        self.run.add(max(self.plan.stop - self.run.done, 0))
        if samples := self.run.take_samples():
            self._count(samples)
        self.has_finished = True
        # If steps differ in size, the commits' sample count is an estimate, and may fall short.
        outlook = self._session.outlook()
        is_near = self.run.reported_by(outlook) >= (1 - SMALL_GAP) * self.plan.stop
        is_complete = is_near or not self.run.is_shared
        self._session.finish(end_run=bool(self.steps) and is_complete and not outlook.stopping)

    def warn(self, message: str) -> None:
        """Log a warning on the first rank."""
        if self._session.is_first_rank():
            logger.warning(message)

    def _count(self, samples: int) -> None:
        self._session.step(samples if self._session.is_first_rank() else 0)

    def _compare_length(self) -> None:
        total = self._session.total_samples()
        wanted = self.plan.total_samples
        if total is None:
            self.warn(
                "the run was created without a length, so it scales no learning rate, and the "
                "nodes may end with different models. In a new run, call session.shard or "
                "session.steps before any other use of the session"
            )
        elif abs(wanted - total) > ROUNDING * wanted:
            self.warn(
                f"this loop plans {wanted} samples, but the run has total_samples={total}, so the "
                f"loop is scaled to that length. {lengthening(wanted)}"
            )
