"""Implements ``Session.steps``: yields step numbers, and skips those that other nodes make."""

from collections.abc import Generator, Iterable, Iterator, Sequence

from gradientmail.events.units import STEPS
from gradientmail.session.loader_readers import shift_seeds
from gradientmail.session.loop import cautions
from gradientmail.session.loop.loop_numbers import LoopNumbers
from gradientmail.session.loop.timeline import (
    LoopData,
    LoopLength,
    checked_count,
    checked_range,
    plan_of,
)
from gradientmail.session.loop.training_loop import TrainingLoop


def step_numbers(
    loop: TrainingLoop, total: object, every: object, samples: object
) -> Iterator[int]:
    """Check the arguments of ``Session.steps``, and return its numbers. The first joins the run."""
    length = LoopLength(checked_range("total", total), "iterations")
    data = LoopData(batches=length.span.stop, samples=checked_count("samples", samples))
    if data.samples == 1:
        data = data._replace(stands_in=STEPS)
    intervals = None
    if every is not None:
        listed = every if isinstance(every, Iterable) else [every]
        intervals = [checked_count("every", interval) for interval in listed]
    loop.set_length(length, lambda: plan_of(length, data))
    return LoopNumbers(_numbers(loop, data, intervals), loop.note_left)


def _numbers(loop: TrainingLoop, data: LoopData, intervals: Sequence[int] | None) -> Generator[int]:
    """Yield this node's step numbers in increasing order, starting at the run's current step."""
    clock = loop.clock
    if clock is None:
        clock = loop.start_clock(data)
        shift_seeds(clock.run.state)
    if intervals is None and not clock.is_over:
        clock.habits.note(cautions.UNSTATED_NUMBERS)
    loop.note_begun()
    clock.end_iteration()  # of an earlier call, as in a notebook's cell that is run again
    clock.run.refresh()
    last = clock.timeline.stop - 1
    has_missed_none = clock.position - clock.timeline.origin < min(intervals or [0])
    while clock.position <= last or clock.goes_on():
        if clock.is_over and not clock.run.is_ended:
            clock.skip_to(last)
        step = last if clock.run.is_ended else clock.position
        if clock.run.state.is_interrupted:
            loop.lifecycle.exit_if_terminated()
            if not loop.lifecycle.has_block:  # otherwise the script may first save a checkpoint
                loop.leave()
            return
        is_final = step == last and (clock.run.is_shared or clock.is_over)
        if is_final and clock.goes_on() and last:
            continue
        clock.begin_iteration()
        if is_final:  # the script may save before this step, or after it
            loop.finish()
            clock.freeze()
        try:
            yield step
        except GeneratorExit:
            loop.note_left()
            raise
        finally:
            if is_final:
                loop.script.undo_replay(is_reported=False)
        if loop.has_ended_run and loop.is_released:  # by a `break` after `end_run`
            return
        clock.end_iteration(_next_required(step + 1, last, intervals or ()))
        is_stated = step == _next_required(step, last, intervals or ())
        clock.habits.note_stated_step(is_stated=is_stated and has_missed_none)
        if is_final:
            break
    loop.finish()
    loop.release()
    loop.raise_failure()


def _next_required(first: int, last: int, intervals: Sequence[int]) -> int:
    """Return the first step from ``first`` on that no node may skip.

    That is the last one, or one where an interval divides ``step`` or ``step + 1``.
    """
    return min([last, *(first + min(-first % every, -(first + 1) % every) for every in intervals)])
