"""The ``Session`` that a trainer's callback opens, and the callbacks' ``total_samples`` argument.

This module imports no framework.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal
from weakref import WeakValueDictionary

from gradientmail.algorithm.auto import OptimizerFacts
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.errors import TrainingIncomplete
from gradientmail.features.admission.admission import Statement
from gradientmail.features.admission.jobs import Job
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.features.sharding.catalog import DataDescription
from gradientmail.node.arguments import check_algorithm
from gradientmail.session.job.plan import JobPlan
from gradientmail.session.lifecycle import Driver
from gradientmail.session.session import Session

type TotalSamples = Literal["trainer"] | int | None
type Fingerprinting = Callable[[int], dict[str, DataDescription]]
"""Returns the ``Job.data`` of a node with this many ranks."""

_trained = WeakValueDictionary[int, Any]()
"""By ``id``, the models that a trainer of this process has trained in a run."""


class PlannedSession(Session):
    """A ``Session`` that knows how many steps its trainer plans, and of which size (``JobPlan``).

    The plan can set the length of a new run, and is checked against an existing one. ``job`` gives
    the run's progress in the trainer's steps.
    """

    _FOLLOWS_LAUNCH = False  # the callback has applied the flags

    def __init__(
        self,
        model: object,
        mailbox: Any,
        options: Mapping[str, Any],
        plan: JobPlan,
        *,
        optimizers: Sequence[object] = (),
        optimizer_facts: OptimizerFacts | None = None,
        statement: Statement | None = None,
    ) -> None:
        """Join the run, or create it for ``plan``. ``options`` come from ``with_total``.

        ``statement`` comes from ``statement_of``. The other arguments are as in ``Driver``. If the
        plan is not the whole job, a later ``fit`` of the model is a stage, and may differ.
        """
        is_later_stage = not plan.sets_length and _trained.get(id(model)) is model
        statement = statement or Statement()
        if is_later_stage:
            statement = replace(statement, describe=Statement().describe)
        self._given_driver = Driver(plan, optimizers, optimizer_facts, statement=statement)
        super().__init__(model, mailbox, **options)
        _trained[id(model)] = model
        self.job = self._lifecycle.begin_job(plan)
        self.has_stopped_early = self._join_result.has_stopped_early
        """Whether the early stopping of ``statement`` has ended the job before."""
        self.has_described = self._join_result.has_described
        """Whether this node is the first to describe the job of an existing run, such as a fork."""
        self.found_ended = self._join_result.found_ended
        """Whether the job had ended when this node joined."""

    def _driver(self) -> Driver:
        driver = self._given_driver
        self._given_driver = Driver()  # a closed session must not hold the optimizers
        return driver

    def count_step(self, counted: int, loss: object) -> None:
        """In a node of one process, count a step whose batches hold this many samples."""
        samples = self.job.size_of_step(counted)
        self.step(samples=self.job.convert(samples), loss=loss)
        self.job.add_step(samples)

    @property
    def _has_made_job(self) -> bool:
        """Whether a trainer at its own limit takes the run's job to be done."""
        return self.job.is_whole_job and not self.job.has_left_out_steps

    def lacks_steps(self) -> bool:
        """At the trainer's own limit, wait for the run's end. Return True if it needs more steps.

        That is so if the trainer has counted steps that were lost, as with a node that has died.
        """
        return self._has_made_job and not self.stopping and self.job.worker.await_end()

    def finish(self, *, is_early: bool) -> TrainingIncomplete | None:
        """Close, and return the error of a failed job, to be raised once the trainer has saved.

        The trainer ``is_early`` if a callback has asked it to end before its limit.
        """
        reason = StopReason.PROGRAM
        if is_early and not self.stopping:
            reason = StopReason.EARLY
        elif self._has_made_job:
            reason = StopReason.DONE
        try:
            self._close(reason)
        except TrainingIncomplete as failure:
            return failure
        return None

    def leave_unfinished(self, status: int) -> None:
        """After leaving, let the process exit with ``status`` unless the run is finished."""
        self._lifecycle.leave_unfinished(status)

    @property
    def has_left_unfinished(self) -> bool:
        """Whether a stop, a signal or the trainer's own limit has come before the job's end."""
        return self._lifecycle.has_left_unfinished

    def abandon(self, error: BaseException | None = None) -> None:
        """Leave the run at once, without publishing. The model stays as it is."""
        self._lifecycle.abandon(error)

    @property
    def holds_commit(self) -> bool:
        """Whether the session has closed with the run's last commit in the model."""
        return self._lifecycle.holds_commit

    def note_weights(self, *, are_commit: bool) -> None:
        """Record whether a closed session's next evaluations are of the last commit."""
        self._lifecycle.note_weights(are_commit=are_commit)


def statement_of(job: Job, plan: JobPlan, fingerprint: Fingerprinting | None = None) -> Statement:
    """Add a trainer's length and data to ``job``, as far as they are the run's.

    In a run without a length, each node reads data of its own.
    """

    def describe(ranks: int, has_length: bool) -> Job:
        return replace(
            job,
            epochs=job.epochs if plan.sets_length else 0,
            steps=int(plan.steps) if plan.sets_length else 0,
            data=fingerprint(ranks) if fingerprint and has_length else {},
        )

    return Statement(describe)


def with_total(options: Mapping[str, Any], total_samples: TotalSamples) -> dict[str, Any]:
    """Check ``total_samples``, and return the ``Session`` options with it set, if a number."""
    if total_samples is None:
        return dict(options)
    check_algorithm(options.get("algorithm"))
    algorithm = options.get("algorithm") or DiLoCo.auto()
    if algorithm.total_samples is not None:
        raise ValueError("total_samples is given twice: leave it out of algorithm=")
    if not isinstance(total_samples, str):
        algorithm = replace(algorithm, total_samples=total_samples)
    elif total_samples != "trainer":
        raise ValueError(f'total_samples must be "trainer" or a number, not {total_samples!r}')
    elif algorithm.automatic is None:
        raise ValueError(
            'total_samples="trainer" leaves the length to the run, so the run\'s other options '
            "must go into algorithm=gm.DiLoCo.auto(...), not into a plain DiLoCo"
        )
    return {**options, "algorithm": algorithm}
