"""One pass over a sharded loader, in which the node trains on its share of an epoch."""

from collections.abc import Callable, Iterator
from typing import Any

from gradientmail.session.loop import cautions
from gradientmail.session.loop.loop_clock import LoopClock
from gradientmail.session.loop.sharded_loader import BatchReader
from gradientmail.session.loop.training_loop import TrainingLoop


class TrainingPass:
    """One epoch's pass over a sharded loader, which ends when the nodes have finished the epoch.

    It has at least one optimizer step, and at most as many batches as the loader. That limit does
    not count *idle* steps, which a late node makes with a learning rate of 0.
    """

    def __init__(
        self, loop: TrainingLoop, clock: LoopClock, reader: BatchReader[Any], epoch: int
    ) -> None:
        self._loop = loop
        self.clock = clock
        self.reader = reader
        self.epoch = epoch
        self.batches = len(reader.loader)
        self.is_live = True
        """False once the script has dropped the iterator."""
        self.is_complete = False
        """Whether the script has read the pass to its end."""
        self.is_shortened = clock.position > clock.timeline.start_of(epoch)
        """Whether other nodes have trained on a part of the epoch."""
        self.is_missed = clock.is_over or self._end() <= clock.joined_at
        """Whether the epoch has nothing left for this node to train on."""
        self.iterations = 0
        self.steps = 0
        self._real_iterations = 0
        self._real_steps = 0
        self._is_in_iteration = False
        self._length_reads = reader.length_reads
        reader.begin_pass(epochs=clock.progress.whole_epochs)
        if self.is_missed:
            loop.script.schedulers.ignore_next_metric()

    def _end(self) -> int:
        timeline = self.clock.timeline
        return min(timeline.start_of(self.epoch + 1), timeline.stop)

    @property
    def is_last(self) -> bool:
        """Whether this is the job's last epoch."""
        return self._end() == self.clock.timeline.stop

    @property
    def has_trained(self) -> bool:
        """Whether the script has made an optimizer step, or has tried to."""
        if self.steps or (self._is_in_iteration and self._loop.script.hooks.stepped):
            return True
        accumulates = self.batches < (self.clock.pattern.stated or 0)
        return self.is_complete and (accumulates or self.clock.has_moved_schedulers)

    def set_live(self, is_live: bool) -> None:
        """Note that the script has dropped the pass's iterator, or goes on with another."""
        self.is_live = is_live

    def complete(self) -> None:
        """Note that the script has read the pass to its end."""
        self.is_complete = True

    def take_over(self, batches: Iterator[Any], drawn: int) -> None:
        """Continue a pass of the plain loader, after the script's first step in it."""
        self.steps = 1
        if not self.clock.is_idle:
            self.reader.continue_from(batches, drawn)
            self.clock.add_batches(drawn)
            self.iterations = self._real_iterations = drawn
            self._real_steps = 1

    def is_over(self) -> bool:
        """Whether the node has had its share of the epoch."""
        clock = self.clock
        pending = clock.count.open
        if self._real_iterations >= self.batches:
            return True
        if pending >= max(self.batches, clock.pattern.accumulation):  # the script makes no steps
            return True
        if self.steps and not pending and (self.is_missed or clock.is_over):
            return True
        if self.is_missed or clock.position < self._end():
            return False
        if not self.is_shortened:  # a script that caps its epochs ends them itself
            return clock.progress.cap is None or self.is_last
        if pending:
            return clock.pattern.knows_accumulation and pending >= clock.pattern.accumulation
        return self.steps > 0 and not clock.is_stale

    def extend(self) -> bool:
        """If this pass ends the job, wait for the run. Return True if it needs one more step."""
        if not (self.is_last and self.has_trained and self.clock.goes_on()):
            return False
        self.is_missed = False
        self.is_shortened = True
        self._real_iterations = min(self._real_iterations, self.batches - 1)
        self.batches = max(self.batches, self._real_iterations + self.clock.pattern.accumulation)
        return True

    def next_batch(self) -> Any:
        """Begin an iteration, and return its batch."""
        self.clock.begin_iteration(is_idle=self.is_missed)
        self._is_in_iteration = True
        return self.reader.draw(is_idle=self.clock.is_idle)

    def end_iteration(self) -> None:
        """Count the iteration. After a step, skip what the other nodes have done meanwhile."""
        clock = self.clock
        has_passed_cap = self._real_iterations >= clock.timeline.epoch_length and not clock.is_idle
        if clock.progress.cap and has_passed_cap:
            clock.progress.set_cap(None, self.epoch, clock.position)
        position = clock.position
        if not self._count_iteration(None if self.is_missed else self._end) or self.is_missed:
            return
        # A cap that the node has just heard of may have moved the epoch's end.
        self.is_shortened |= clock.position > min(position, self._end())
        if self.is_shortened and self._end() - clock.position < clock.pattern.accumulation:
            clock.skip_to(self._end())  # the script cannot tell that its last step is a partial one

    def _count_iteration(
        self, skip_limit: Callable[[], int] | None = None, *, is_overdue: bool = False
    ) -> bool:
        is_real = not self.clock.is_idle
        has_stepped = self.clock.end_iteration(skip_limit, is_overdue=is_overdue)
        self._is_in_iteration = False
        self.iterations += 1
        self._real_iterations += is_real
        self.steps += has_stepped
        self._real_steps += has_stepped and is_real
        return has_stepped

    def close(self) -> bool:
        """Take back the batches that the script has not trained on. Returns ``has_trained``."""
        clock = self.clock
        untrained = 0
        if self._is_in_iteration and not self._count_iteration(is_overdue=True):
            self.iterations -= 1
            untrained = 1
        has_trained = self.has_trained
        if not has_trained:
            untrained = clock.count.open
        clock.take_back(untrained)
        if not self.clock.is_idle:
            self.reader.put_back(untrained, restarts=not has_trained)
        self._check_length_reads()
        self.reader.end_pass()
        clock.end_pass()
        return has_trained

    def _check_length_reads(self) -> None:
        """Warn if the script may look for the last batch by ``len(loader)``.

        A script that has stated ``manual_lr`` or its accumulation needs that length for those.
        """
        reads = self.reader.length_reads - self._length_reads
        has_reason = self._loop.rate_watch is None or self.reader.accumulation is not None
        is_short = self._real_steps and self.is_shortened
        if is_short and not has_reason and reads > max(self.iterations / 2, 2):
            self._loop.script.caution(cautions.pass_is_shorter(self.iterations, self.batches))
