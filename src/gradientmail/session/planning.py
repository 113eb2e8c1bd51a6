"""Connects a session that has an optimizer to its ``TrainingLoop``."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Protocol

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events import Event
from gradientmail.learner.learner import Outlook
from gradientmail.loops.plan import LoopPlan
from gradientmail.loops.position import RunProgress
from gradientmail.session.member import Member, Request


def with_plan(request: Request, plan: LoopPlan | None) -> Request:
    """Return ``request`` with the plan's length and start position, for a run that it creates.

    With ``DiLoCo.auto`` the length stays an automatic option, so an existing run keeps its own.
    """
    if plan is None:
        return request
    algorithm = request.algorithm or DiLoCo.auto()
    total = algorithm.total_samples or plan.total_samples
    return replace(
        request,
        algorithm=replace(algorithm, total_samples=total),
        counting=replace(request.counting, done=total * plan.start // plan.stop),
    )


class _ScalingSession(RunProgress, Protocol):
    @property
    def rate_factor(self) -> float: ...


@dataclass(frozen=True, slots=True)
class LoopAdapter:
    """Implements ``LoopSession``."""

    member: Callable[[], Member]
    """Returns the session's member, and joins the run if that is still to do."""
    session: _ScalingSession
    close: Callable[[], None]

    def outlook(self) -> Outlook:
        """The state of the run."""
        return self.member().outlook

    def total_samples(self) -> int | None:
        """The run's length."""
        return self.session.algorithm.total_samples

    def is_first_rank(self) -> bool:
        """Whether this process uses the mailbox."""
        return self.member().store is not None

    def rate_factor(self) -> float:
        """The factor for the next optimizer step."""
        return self.session.rate_factor

    def step(self, samples: int) -> None:
        """Count an optimizer step."""
        self.member().step(samples)

    def note(self, metrics: Mapping[str, object]) -> None:
        """Add metrics to the next step."""
        self.member().note(metrics)

    def announce(self, event: Event) -> None:
        """Send an event to the node's callbacks."""
        self.member().announce(event)

    def finish(self, *, end_run: bool) -> None:
        """Close the session. With ``end_run``, the other nodes finish too."""
        if end_run:
            self.member().end_run()
        self.close()
