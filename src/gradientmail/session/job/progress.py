"""``JobProgress``: converts between a node's own steps and samples and the run's progress.

A run may count samples in another unit than a node does, and the *scale* is the ratio of the two. A
loop over ``Session.epochs`` or ``Session.steps`` picks the scale at which it spans the whole run.
The trainers of a run share one scale instead, which the first to make a step stores: see
``features/job/scale.py``.
"""

import math
from fractions import Fraction
from functools import partial

from gradientmail.features.job.scale import propose_scale, read_scale
from gradientmail.features.job.state import RunState
from gradientmail.session.job.job_worker import JobWorker, JoinResult, ask_store
from gradientmail.session.job.plan import UNITS, JobPlan
from gradientmail.upgrade import records as upgrade

DIGITS = 6
"""Positions are rounded to this many digits, so that a float's error cannot delay a step."""
TINY = 10.0**-DIGITS


class JobProgress:
    """The run's length and progress, in the steps and samples that this node's script plans.

    Schedules, epochs and step numbers follow it. It also converts the samples of the node's steps
    to the run's unit, and is the same on all ranks.
    """

    def __init__(self, worker: JobWorker, join_result: JoinResult, plan: JobPlan) -> None:
        """Call it on all ranks, right after joining."""
        self.worker = worker
        self.plan = plan
        self.stored_unit = stored = join_result.unit
        self.total_samples = join_result.algorithm.total_samples or 0
        """The run's length in its own unit; 0 if it has none."""
        self._first_samples = join_result.first_samples
        is_adopted = plan.count in UNITS and stored is not None and stored.count in UNITS
        self.count = stored.count if stored and is_adopted else plan.count
        """How this node must count, as in ``JobPlan``."""
        self.scale: Fraction | None = Fraction(1)
        """The run's samples per sample that the node counts; None until any node has stepped."""
        if plan.count == "loop":
            self.scale = self._own_scale()
        elif stored is not None and stored.count == "trainer":
            self.scale = self._stored_scale(stored.step_samples)
        self._fixed_step_samples = plan.step_samples if self.count in ("trainer", "loop") else 0
        self._step_samples: float = self._fixed_step_samples
        self._share_at_join = self._reported(worker.run_state)
        self._own_steps = 0
        self._own_samples = 0.0
        self._own_share = 0.0
        """The fraction of the job that the node's own steps count as."""
        self._unconverted = 0.0
        self._has_seen_others = worker.run_state.live > 1
        """Whether another node may have held a part of the data. It may have died since."""

    # Length and unit

    def _stored_scale(self, creator_step: int) -> Fraction | None:
        run_state = self.worker.run_state
        has_steps = (
            run_state.samples_seen > self.plan.done * creator_step or run_state.rounds_seen >= 0
        )
        stored = Fraction(ask_store(self.worker, read_scale) or 0)
        return upgrade.scale(stored, has_steps=has_steps)

    def _own_scale(self) -> Fraction:
        """Return the scale at which this plan equals the run's length."""
        plan = self.plan
        is_whole = self.has_end(plan.steps) if plan.count == "trainer" else plan.count == "loop"
        if not (is_whole and self.total_samples):
            return Fraction(1)
        return Fraction(self.total_samples, plan.samples)

    @property
    def length(self) -> float:
        """The run's length in the node's unit. A run without one has a loop's length, or 0."""
        if self.plan.count == "loop":
            return self.plan.samples
        return float(self.total_samples / (self.scale or 1))

    @property
    def is_whole_job(self) -> bool:
        """Whether the node plans the run's length, so that it could train all of it alone."""
        plan = self.plan
        if not (plan.sets_length and self.count == plan.count and self.has_end(plan.steps)):
            return False
        # The creator's last step of each epoch counts as a full one, and may be the larger.
        rounding = plan.epochs * self.stored_unit.step_samples if self.stored_unit else 0
        return self.scale is None or (plan.samples + rounding) * self.scale >= self.total_samples

    @property
    def has_left_out_steps(self) -> bool:
        """Whether the node has trained alone, and made fewer steps than remained of its plan.

        Then the run has lost nothing: the script has ended epochs early, or its data has run out.
        """
        one_step = 1 / self.plan.steps
        of_others = self.share - self._share_at_join - self._own_share
        planned = max(self._share_at_join, self.plan.done * one_step) + self._own_share
        is_alone = of_others < one_step and not self._has_seen_others
        return is_alone and max(planned, self.share) < 1 - one_step / 2

    def has_end(self, steps: float) -> bool:
        """Whether both the run and a plan of this many ``steps`` have a finite length.

        A trainer that plans more steps than the run has samples is assumed to train indefinitely.
        """
        return 0 < steps <= self.total_samples

    def size_of_step(self, counted: int) -> int:
        """Return the samples of a step whose batches hold ``counted``, in the node's unit.

        In a plan, every step counts as a full one, even the last of an epoch. A step without labels
        counts too, since it still moves the parameters.
        """
        return self._fixed_step_samples or max(counted, 1)

    def convert(self, samples: float) -> int:
        """Return what a step of this many ``samples`` counts as in the run. It is at least 1."""
        if self.scale is None:
            own_scale = self._own_scale()
            agreed = ask_store(self.worker, partial(propose_scale, scale=own_scale))
            self.scale = Fraction(agreed or own_scale)
        if not samples and self.count != "loop":  # another rank counts this rank's batches
            return 0
        numerator, denominator = self.scale.as_integer_ratio()
        self._unconverted += samples * numerator / denominator
        converted = max(math.ceil(self._unconverted - TINY), 1)
        self._unconverted -= converted
        return converted

    # Position

    def update(self, own_steps: int, own_samples: float) -> None:
        """Record the steps and samples of this node, with all its ranks, since it joined."""
        run_state = self.worker.run_state
        self._has_seen_others |= run_state.live > 1
        if self.length:
            self._own_share += run_state.scale * (own_samples - self._own_samples) / self.length
        self._own_steps = own_steps
        self._own_samples = own_samples
        self._step_samples = self._fixed_step_samples or own_samples / own_steps

    def add_step(self, samples: float) -> None:
        """Record one more step of this node, over this many ``samples`` of all its ranks."""
        self.update(self._own_steps + 1, self._own_samples + samples)

    @property
    def share(self) -> float:
        """The run's progress, 0 to 1.

        The session's figure lags by the rounds in flight. This one covers at least the node's own
        steps, so that a node that trains alone has exactly the schedule of its plain script.
        """
        return self.share_at(self.worker.run_state)

    def share_at(self, run_state: RunState) -> float:
        """Return ``share`` for the state of the run that the caller has just read."""
        alone = self._share_at_join + self._own_share
        return min(max(self._reported(run_state), alone), 1.0)

    def committed_share(self, run_state: RunState) -> float:
        """Return the fraction of the job that commits hold, even if the run was ended early."""
        return min(run_state.samples_seen / (self.total_samples or self.length or math.inf), 1.0)

    @property
    def first_share(self) -> float:
        """The fraction of the job that was done when the run was created."""
        return self._first_samples / (self.total_samples or math.inf)

    def _reported(self, run_state: RunState) -> float:
        return self.committed_share(run_state) if run_state.progress is None else run_state.progress

    def reached(self, count: int) -> int:
        """Return how many of ``count`` equal parts of the job are done, as a schedule's steps."""
        return int(round(self.share * count, DIGITS))

    @property
    def step(self) -> float:
        """The steps that this node would have made if it had done all the run's work so far."""
        return self._step_at(self.share) if self._step_samples else 0.0

    @property
    def last_step(self) -> float:
        """The value of ``step`` at the run's end."""
        return self._step_at(1.0) if self._step_samples else self._planned_steps

    @property
    def _planned_steps(self) -> float:
        return self.plan.steps if self.plan.steps > 0 else math.inf

    def _step_at(self, share: float) -> float:
        run_steps = self.length / self._step_samples
        # A trainer that plans less than the whole run must keep enough epochs to finish it.
        shortfall = max(run_steps - self._planned_steps, 0.0)
        return max(round(share * run_steps - shortfall, DIGITS), 0.0)
