"""The ``Session`` that a trainer's callback opens, and the callbacks' ``total_samples`` argument.

This module imports no framework.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from gradientmail.algorithm.auto import OptimizerKind
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.errors import TrainingIncomplete
from gradientmail.node.arguments import check_algorithm
from gradientmail.node.states import StopReason
from gradientmail.session.job.checks import check_job
from gradientmail.session.job.description import Job
from gradientmail.session.job.plan import JobPlan
from gradientmail.session.job.progress import JobProgress
from gradientmail.session.lifecycle import Driver
from gradientmail.session.session import Session

type TotalSamples = Literal["trainer"] | int | None


class PlannedSession(Session):
    """A ``Session`` that knows how many steps its trainer plans, and of which size (``JobPlan``).

    The plan can set the length of a new run, and is checked against an existing one. ``job`` gives
    the run's progress in the trainer's steps.
    """

    def __init__(
        self,
        model: object,
        mailbox: Any,
        options: Mapping[str, Any],
        plan: JobPlan,
        *,
        optimizers: Sequence[object] = (),
        optimizer_kind: OptimizerKind | None = None,
        describe: "Callable[[PlannedSession], Job] | None" = None,
    ) -> None:
        """Join the run, or create it for ``plan``. ``options`` come from ``with_total``.

        ``describe`` is called once the model holds the run's weights, so that a finished run can
        refuse a different job. The other arguments are as in ``Driver``.
        """
        self._given_driver = Driver(plan, optimizers, optimizer_kind)
        super().__init__(model, mailbox, **options)
        try:
            self.job = JobProgress(self._worker, self._join_result, plan)
            self.recorded_job = check_job(self.job, describe(self) if describe else None)
        except BaseException as error:  # the caller gets no session to close
            self.abandon(error)
            raise

    def _driver(self) -> Driver:
        driver = self._given_driver
        self._given_driver = Driver()  # a closed session must not hold the optimizers
        return driver

    def count_step(self, counted: int, loss: object) -> None:
        """In a node of one process, count a step whose batches hold this many samples."""
        samples = self.job.size_of_step(counted)
        self.step(samples=self.job.convert(samples), loss=loss)
        self.job.add_step(samples)

    def finish(self, *, is_early: bool) -> TrainingIncomplete | None:
        """Close, and return the error of a failed job, to be raised once the trainer has saved.

        The trainer ``is_early`` if a callback has asked it to end before its limit.
        """
        reason = StopReason.PROGRAM
        if is_early and not self.stopping:
            reason = StopReason.EARLY
        elif self.job.is_whole_job and not self.job.has_left_out_steps:
            reason = StopReason.DONE
        try:
            self._close(reason)
        except TrainingIncomplete as failure:
            return failure
        return None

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
