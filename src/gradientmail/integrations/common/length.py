"""Implements the callbacks' ``total_samples`` argument, without importing any framework.

With ``"trainer"``, the run's length is the creating trainer's steps times its samples per step.
Every node then counts a step as its configured batch size, whatever the batches actually hold.

A run stores its creator's counting unit, and callbacks that join later use the same one. If the
creator never takes a step, the plan of the first node that does is used: see ``exchange/scale.py``.
"""

import json
import math
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from fractions import Fraction
from functools import partial
from typing import Any, Literal, NamedTuple

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events.reporting import logger
from gradientmail.exchange.records import Unit
from gradientmail.exchange.scale import propose_scale, read_scale
from gradientmail.integrations.common.jobs import (
    ROUNDING,
    Job,
    enter_job,
    find_difference,
    find_early_stops,
    record_job,
    recorded_jobs,
)
from gradientmail.loops.position import has_end
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import Store
from gradientmail.run import lengthening, other_job
from gradientmail.session.arguments import check_algorithm
from gradientmail.session.session import Session
from gradientmail.syncer.creating import Counting

type TotalSamples = Literal["trainer"] | int | None
type StoreRequest = Callable[[Mailbox], Coroutine[Any, Any, object]]

SHORT = 0.25
"""Warn if the run is shorter than this fraction of the trainer's plan."""
RECORD_SECONDS = 10.0
"""Seconds that a closed session waits for the store to record an early stop."""
UNITS = {
    "trainer": "the examples in a trainer's batch size",
    "samples": "samples",
    "auto": "labelled tokens if the batches have them, else samples",
}


class Steps(NamedTuple):
    """The optimizer steps that a trainer would take on one machine."""

    planned: float
    """The total number of steps; −1 or infinity if it is unknown."""
    done: int
    """The steps in the checkpoint that the trainer resumes from."""
    samples: int
    """The number of examples in one step, summed over all ranks, according to the batch size."""
    epochs: int = 1
    """The passes over the data. Rounding to whole steps changes each by up to one step."""


class TrainerSession(Session):
    """A callback's session, which converts the trainer's length and unit to the run's."""

    count: str
    """How the callback must count: a key of ``UNITS``, or empty for the user's function."""

    def __init__(
        self,
        model: object,
        mailbox: Any,
        options: Mapping[str, Any],
        count: str,
        steps: Steps,
        *,
        names: Mapping[int, str] | None = None,
        job: Callable[[Session], Job] | None = None,
    ) -> None:
        """Join the run. ``options`` come from ``with_total``; ``count`` is the user's choice.

        ``names`` is as in ``Request``. ``job`` is called once the model holds the run's weights,
        and describes this job, so that a finished run can refuse a different one.
        """
        self._names = names or {}
        if count == "trainer":
            options = with_plan(options, steps.planned, steps.samples)
            unit = Unit(count, steps.samples)
            self._counting = Counting(unit, steps.done * steps.samples)
        else:
            self._counting = Counting(Unit(count) if count else None, shares_steps=False)
        super().__init__(model, mailbox, **options)
        stored = self._terms.unit
        self.count = stored.count if count and stored and stored.count in UNITS else count
        self._steps = steps
        self._offers_plan = count == "trainer"
        self._own_examples = 0
        self._job: Job | None = None
        self._scale: Fraction | None = Fraction(1)
        """The run's samples per sample that the callback counts; None until any node steps."""
        try:
            if stored and stored.count == "trainer":
                self._read_scale(stored)
            if job is not None and self.progress is not None:
                self._check_job(job(self))
        except BaseException as error:  # the caller gets no session to close
            self.__exit__(type(error), error, None)
            raise
        if self._scale is not None:
            self._compare_length()
        self._compare_position()

    def _read_scale(self, unit: Unit) -> None:
        self._scale = Fraction(self._ask_store(read_scale) or 0) or None
        has_steps = self.samples_seen > self._steps.done * unit.step_samples
        if self._scale is None and (has_steps or self.rounds_seen >= 0):
            self._scale = Fraction(1)  # version 0.5.0 stores none

    def _check_job(self, job: Job) -> None:
        """Raise ``RunConfigMismatch`` if the run is finished and belongs to a different job."""
        has_plan = self._offers_plan and self.count == "trainer"
        if has_plan:
            job = replace(job, steps=int(self._steps.planned))
        self._job = job
        if self.progress != 1:
            self._ask_store(partial(enter_job, job=job))
        elif has_plan and not self._ask_store(partial(self._has_a_nodes_length, job=job)):
            steps = self._steps
            wanted = self._wanted_length()
            is_longer = wanted > (self.algorithm.total_samples or 0)
            plan = f"it plans {int(steps.planned)} steps of {steps.samples} examples"
            raise other_job(plan, wanted if is_longer else None)
        elif difference := self._ask_store(
            partial(find_difference, job=job, creator_step=self._creator_step)
        ):
            raise other_job(difference)

    def data_of_early_stops(self) -> list[str]:
        """Return the ``Job.data`` of each early stop of this job that no commit has followed."""
        job = self._job
        if job is None or not job.early_stopping or self.stopping or self.rounds_seen < 0:
            return []
        last_round = self.rounds_seen
        has_length = job.steps > 0 and self._has_about_the_runs_length()

        async def find(mailbox: Mailbox) -> str:
            stops = await find_early_stops(mailbox, job, last_round)
            return json.dumps(
                [stop.data for stop in stops if stop.steps == job.steps or has_length]
            )

        return json.loads(self._ask_store(find) or "[]")

    def record_early_stop(self, data: str) -> None:
        """After ``close``, record that early stopping has ended this job. Not a collective call."""
        if self._job is None or self._member.store is None:
            return
        job = replace(self._job, stopped_at=self.rounds_seen, data=data)
        store = Store(self._member.store, "gradientmail-job")
        try:
            store.call(record_job(store.mailbox, job), RECORD_SECONDS)
        except Exception as error:  # the script has not saved its model yet
            logger.warning("the early stop is not recorded, so a restart trains on (%r)", error)
        finally:
            store.stop()

    async def _has_a_nodes_length(self, mailbox: Mailbox, job: Job) -> bool:
        """Whether ``job`` plans what a node of the run would plan with the same batching."""
        recorded = await recorded_jobs(mailbox)
        if plans := {other.steps for other in recorded if other.batching == job.batching}:
            return job.steps in plans or self._has_the_runs_length()
        if any(job.differs_only_in_accumulation(other) for other in recorded):
            return self._has_about_the_runs_length()
        return self._has_the_runs_length() or self._has_about_the_runs_length()

    @property
    def _creator_step(self) -> int:
        """The examples in a step of the run's creator; 0 if the run does not record them."""
        return self._terms.unit.step_samples if self._terms.unit else 0

    @property
    def length(self) -> float:
        """The run's ``total_samples`` in the callback's unit; 0 if the run has no length."""
        total = self.algorithm.total_samples or 0
        scale = self._scale or 1
        return total * scale.denominator / scale.numerator

    def count_step(self, samples: int, loss: object) -> None:
        """Call ``step``, with ``samples`` converted from the callback's count to the run's."""
        if self._scale is None:
            own_scale = self._own_scale()
            agreed = self._ask_store(partial(propose_scale, scale=own_scale))
            self._scale = Fraction(agreed or own_scale)
            self._compare_length()
        if samples and self._scale != 1:
            counted = math.ceil(self._own_examples * self._scale)
            self._own_examples += samples
            samples = max(math.ceil(self._own_examples * self._scale) - counted, 1)
        self.step(samples=samples, loss=loss)

    def note_weights(self, *, are_commit: bool) -> None:
        """Record whether a closed session's next evaluations are of the last commit."""
        self._holds_commit = are_commit

    def _own_scale(self) -> Fraction:
        """Return the scale at which this trainer's plan equals the run's length."""
        if not (self._offers_plan and has_end(self, self._steps.planned)):
            return Fraction(1)
        return Fraction(self.algorithm.total_samples or 0, self._planned_examples())

    def _planned_examples(self) -> int:
        return int(self._steps.planned) * self._steps.samples

    def _ask_store(self, request: StoreRequest) -> str:
        """Make a request on the first rank. All ranks get its answer as text, empty for None."""

        def answers() -> Iterator[str]:
            if self._member.store is not None:
                store = Store(self._member.store, "gradientmail-scale")
                try:
                    answer = store.call(request(store.mailbox))
                finally:
                    store.stop()
                yield str(answer or "")

        if self._member.board is None:
            return next(answers())
        with closing(self._member.board.share(["scale"], answers(), lambda: False)) as shared:
            return next(shared, "")

    def _wanted_length(self) -> int:
        return round(self._planned_examples() * (self._scale or 1))

    def _has_the_runs_length(self) -> bool:
        """Whether the trainer plans the steps of the run's creator, or the run's samples."""
        steps = self._steps
        if self.algorithm.total_samples == steps.planned * self._creator_step:
            return True
        is_like_creator = self._creator_step == steps.samples and self._scale == 1
        return not is_like_creator and self._has_about_the_runs_length()

    def _has_about_the_runs_length(self) -> bool:
        """Whether the trainer plans the run's samples, except for rounding to whole steps."""
        total = self.algorithm.total_samples or 0
        wanted = self._wanted_length()
        larger_step = max(self._steps.samples * (self._scale or 1), self._creator_step)
        slack = max(ROUNDING * wanted, self._steps.epochs * larger_step)
        return total > 0 and abs(wanted - total) <= slack

    def _compare_length(self) -> None:
        """Warn if the trainer's planned length differs from the run's."""
        if not self._offers_plan or self._member.store is None:  # the first rank speaks for all
            return
        steps = self._steps
        unit = self._terms.unit
        total = self.algorithm.total_samples
        if self.count != "trainer":
            logger.warning(
                'total_samples="trainer" has no effect, because the run already exists and counts '
                "%s. This node counts the same way, up to the run's total_samples=%s. To change "
                "that number, use gradientmail fork URL NEW_URL --set total_samples=N",
                UNITS[self.count],
                total,
            )
            return
        if self._has_the_runs_length():
            return
        doubt = (
            ". The run does not record its unit: if other nodes count tokens, this node gets far "
            'too little weight, so omit total_samples="trainer"'
        )
        logger.warning(
            "this trainer plans %d steps of %d examples, but the run keeps its total_samples=%s%s. "
            "%s",
            steps.planned,
            steps.samples,
            total,
            "" if unit else doubt,
            lengthening(self._wanted_length()),
        )

    def _compare_position(self) -> None:
        """Warn if a checkpoint's schedule starts over, because the run is still at its start."""
        if self._member.store is None:
            return
        steps = self._steps
        if self.progress == 0 and has_end(self, steps.planned) and steps.done:
            logger.warning(
                "the checkpoint is at step %d of %d, but the run is at its start, so a schedule "
                "that follows the run starts over. To continue from the checkpoint's step, start "
                'a new run with total_samples="trainer"',
                steps.done,
                steps.planned,
            )


def with_total(options: Mapping[str, Any], total_samples: TotalSamples) -> dict[str, Any]:
    """Check ``total_samples``, and return the ``Session`` options with it set, if a number."""
    if total_samples is None:
        return dict(options)
    check_algorithm(options.get("algorithm"))
    algorithm = options.get("algorithm") or DiLoCo.auto()
    automatic = algorithm.automatic
    if algorithm.total_samples is not None:
        raise ValueError("total_samples is given twice: leave it out of algorithm=")
    if not isinstance(total_samples, str):
        automatic = automatic and tuple(name for name in automatic if name != "total_samples")
        algorithm = replace(algorithm, total_samples=total_samples, automatic=automatic)
    elif total_samples != "trainer":
        raise ValueError(f'total_samples must be "trainer" or a number, not {total_samples!r}')
    elif "total_samples" not in (automatic or ()):
        raise ValueError(
            'total_samples="trainer" leaves the length to the run, so the run\'s other options '
            "must go into algorithm=gm.DiLoCo.auto(...), not into a plain DiLoCo"
        )
    return {**options, "algorithm": algorithm}


def with_plan(options: Mapping[str, Any], steps: float, step_samples: int) -> dict[str, Any]:
    """Add the trainer's planned length to ``options``, for a run that this node creates.

    A node that joins an existing run takes that run's length, because the option stays automatic.
    """
    if not 0 < steps < math.inf:
        raise ValueError(
            'total_samples="trainer" needs a trainer that knows its number of steps: limit its '
            "steps, or its epochs over data that has a length"
        )
    algorithm = replace(options["algorithm"], total_samples=int(steps) * step_samples)
    return {**options, "algorithm": algorithm}


def warn_if_short(session: Session, steps: float, step_samples: int, unit: str) -> None:
    """After the first step, warn if ``total_samples`` seems to be in the wrong unit."""
    total = session.algorithm.total_samples or 0
    if has_end(session, steps) and total < SHORT * steps * step_samples:
        logger.warning(
            "total_samples=%d counts %s here, about %d per step, so the run will end after about "
            "%d of the trainer's %d steps. To run all of them, start a new run with "
            'GradientMailCallback(mailbox, total_samples="trainer")',
            total,
            unit,
            step_samples,
            math.ceil(total / step_samples),
            steps,
        )
