"""The step numbers of ``Session.steps``."""

from collections.abc import Iterable, Iterator, Sequence

from gradientmail.data.generators import shift_global_seeds
from gradientmail.loops.following import PlanFollower
from gradientmail.loops.plan import LoopPlan, checked_count, checked_range


def plan_of(total: object, samples: object) -> LoopPlan:
    """Check the arguments of ``Session.steps``, and return the plan that they describe."""
    span = checked_range("total", total)
    samples = checked_count("samples", samples)
    return LoopPlan(start=span.start, stop=span.stop, epoch=span.stop, samples=samples)


def intervals_of(every: object) -> list[int]:
    """Check the argument ``every``."""
    intervals = every if isinstance(every, Iterable) else [every]
    return [checked_count("every", interval) for interval in intervals]


def step_numbers(follower: PlanFollower, intervals: Sequence[int]) -> Iterator[int]:
    """Yield this node's step numbers in increasing order, starting at the run's current step."""
    loop = follower.loop
    last = follower.plan.stop - 1
    follower.begin()
    outlook = loop.session.outlook()
    shift_global_seeds(outlook.seed + outlook.samples_seen)
    follower.skip(last)
    while (step := follower.position) <= last:
        if follower.is_interrupted:
            return
        is_complete = follower.run.is_shared or follower.run.done > last
        follower.begin_iteration()
        if step == last and is_complete:  # the script may save before this step, or after it
            follower.finish()
            loop.freeze()
        yield step
        if follower.end_iteration():
            follower.skip(min([last, *(_next_due(step + 1, every) for every in intervals)]))
    follower.finish()
    loop.release()


def _next_due(first: int, interval: int) -> int:
    """Return the first step from ``first`` on where an interval divides it or ``step + 1``."""
    return first + min(-first % interval, -(first + 1) % interval)
