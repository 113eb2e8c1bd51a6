"""One pass over a sharded loader, in which the node trains on its share of an epoch."""

from collections.abc import Iterator
from typing import Any

from gradientmail.session.loop import cautions
from gradientmail.session.loop.loop_clock import LoopClock
from gradientmail.session.loop.sharded_loader import BatchReader
from gradientmail.session.loop.training_loop import TrainingLoop


class TrainingPass:
    """One epoch's pass over a sharded loader, which ends when the nodes have finished the epoch.

    It has at least one optimizer step, and at most as many batches as the loader, unless the run
    lacks steps at its end. A loader that is made for one epoch may have a size of its own. So its
    pass does not end by the run's progress, but when all of its batches are handed out.
    """

    def __init__(
        self, loop: TrainingLoop, clock: LoopClock, reader: BatchReader[Any], *, is_lasting: bool
    ) -> None:
        """Call it after ``clock.begin_pass``. The loader ``is_lasting`` if all epochs have it."""
        self._loop = loop
        self.clock = clock
        self.reader = reader
        self.batches = len(reader.loader)
        self.is_live = True
        """False once the script has dropped the iterator."""
        self.is_complete = False
        """Whether the script has read the pass to its end."""
        self.is_shortened = clock.position > clock.timeline.start_of(clock.epoch)
        """Whether other nodes have trained on a part of the epoch."""
        self._has_had_short_batch = False
        if self.is_shortened:
            self._skip_dropped_batch()
        self.is_missed = clock.is_over or clock.end <= clock.position
        """Whether the epoch has nothing left for this node to train on."""
        self.is_last = clock.end == clock.timeline.stop
        self.iterations = 0
        self.steps = 0
        self._is_in_iteration = False
        self._has_dropped = False
        self._put_back = 0
        """The batches that ``close`` has given back to the reader."""
        self.ends_in_short_batch = False
        """Whether the script has left the pass at the short batch, with or without a step."""
        self._length_reads = reader.length_reads
        self._ends_by_data = not (is_lasting or reader.options.name) and clock.is_from_start
        reader.begin_pass(
            epochs=clock.whole_epochs, epoch=clock.epoch if self._ends_by_data else None
        )

    @property
    def has_trained(self) -> bool:
        """Whether the script has made an optimizer step, or has tried to."""
        script = self._loop.script
        if self.steps or self._has_dropped or (self._is_in_iteration and script.hooks.stepped):
            return True
        return self.is_complete and self._trains_without_steps

    @property
    def _trains_without_steps(self) -> bool:
        """Whether a whole pass is training even if no optimizer has stepped in it."""
        accumulates = self.batches < (self.reader.accumulation or 0)
        return accumulates or self._loop.script.schedulers.have_moved()

    @property
    def was_left_early(self) -> bool:
        """Whether the script has dropped the pass before the epoch's end."""
        is_unread = not (self.is_complete or self.ends_in_short_batch)
        is_unread &= self.iterations < self.batches
        return is_unread and self.clock.position < self.clock.end and not self.clock.is_over

    def set_live(self, is_live: bool) -> None:
        """Note that the script has dropped the pass's iterator, or goes on with another."""
        self.is_live = is_live

    def complete(self) -> None:
        """Note that the script has read the pass to its end."""
        self.is_complete = True

    def take_over(self, batches: Iterator[Any], drawn: int) -> None:
        """Continue a pass of the plain loader, after the script's first step in it."""
        self.steps = 1
        if not self.is_missed:
            self.reader.continue_from(batches, drawn)
            self.clock.add_iterations(drawn)
            self.iterations = drawn
        self.clock.count_step()

    def is_over(self) -> bool:
        """Whether the node has had its share of the epoch."""
        clock = self.clock
        if self.iterations >= self.batches:
            return True
        is_at_end = self.is_missed or clock.position >= clock.end or clock.run.state.is_finished
        if self._ends_by_data and self.steps and not (clock.pending or self.is_missed):
            is_at_end = self._is_data_at_end(is_at_end)
        if not (is_at_end and self.iterations):
            return False
        if not clock.pending:
            return self.steps > 0
        is_skipped_step = clock.pattern.is_known and not clock.pending % clock.timeline.accumulation
        return not self.is_missed and (is_skipped_step or not self.is_shortened)

    def _is_data_at_end(self, is_at_end: bool) -> bool:
        """Whether the node's next batch belongs to a later epoch. The position follows that."""
        clock = self.clock
        lead = self.reader.epochs_ahead()
        if lead is None or clock.run.state.is_finished:
            return is_at_end
        if lead and not is_at_end:
            self.is_shortened = True
            clock.skip_to(clock.end)
        elif is_at_end and not lead and self.is_last:
            clock.go_back()
        return lead > 0

    def extend(self) -> bool:
        """If this pass ends the job, wait for the run. Return True if it needs one more step."""
        is_training = self.has_trained or self._trains_without_steps
        if not (self.is_last and is_training and self.clock.goes_on()):
            return False
        self.is_missed = self._ends_by_data = False
        self.is_shortened = True
        self.batches = self.iterations + 2 * self.clock.timeline.accumulation
        return True

    def next_batch(self) -> Any:
        """Begin an iteration, and return its batch."""
        clock = self.clock
        if not self.iterations:
            return self._first_batch()
        clock.begin_iteration(is_missed=self.is_missed)
        self._is_in_iteration = True
        return self.reader.draw(is_idle=clock.is_idle)

    def _first_batch(self) -> Any:
        """Only a batch shows whether the other nodes have taken all of the epoch's data."""
        clock = self.clock
        batch = self.reader.draw(is_idle=self.is_missed)
        if self._ends_by_data and not self.is_missed and self.reader.epochs_ahead(of_last=True):
            self.reader.put_back(1, restarts=True)
            self.is_missed = self.is_shortened = True
            clock.skip_to(clock.end)
        if self.is_missed:
            self._loop.script.schedulers.plateaus.ignore_next_metric()
        clock.begin_iteration(is_missed=self.is_missed)
        self._is_in_iteration = True
        return batch

    @property
    def _is_batch_short(self) -> bool:
        return self.reader.sizes.is_short and not self.clock.is_idle

    @property
    def would_drop_batch(self) -> bool:
        """Whether the script would leave at the batch just drawn, perhaps long before the end."""
        clock = self.clock
        is_early = clock.run.is_shared or clock.position < clock.end  # as after a restart
        return bool(clock.timeline.dropped) and is_early and self.may_drop_batch

    @property
    def may_drop_batch(self) -> bool:
        """Whether the script holds an epoch's last, short batch, and has made no step on it."""
        is_short = self._is_in_iteration and self._is_batch_short
        return is_short and not self._loop.script.hooks.stepped

    def drop_batch(self) -> None:
        """Count the short batch as done, although no step has used it."""
        has_stepped = self.clock.end_iteration(is_overdue=True)  # if it was counted before
        if not has_stepped:
            self.clock.drop_batch()
            self._has_had_short_batch = True
        self._is_in_iteration = False
        self.steps += has_stepped

    def end_at_short_batch(self) -> None:
        """Complete a pass that the script has left there. That is ``drop_last``, by hand."""
        self.drop_batch()
        self.iterations += 1
        self._has_dropped = True
        self.ends_in_short_batch = True
        self.complete()

    def end_iteration(self) -> None:
        """Count the iteration. After a step, skip what the other nodes have done meanwhile."""
        clock = self.clock
        position = clock.position
        has_stepped = clock.end_iteration(None if self.is_missed else clock.end)
        self._is_in_iteration = False
        self.iterations += 1
        self.steps += has_stepped
        self.is_shortened |= clock.position > position
        is_partial = 0 < clock.end - clock.position < clock.timeline.accumulation
        if has_stepped and self.is_shortened and is_partial and not self.is_missed:
            # The script could not tell that its last step is a partial one, so nobody makes it.
            clock.credit(0 if clock.run.is_shared else clock.end - clock.position)
            clock.skip_to(clock.end)
        elif not clock.pending or clock.end - clock.position == clock.timeline.dropped:
            self._skip_dropped_batch()

    def _skip_dropped_batch(self) -> None:
        """End the epoch if it has no step left but for the short batch, which one node gets."""
        clock = self.clock
        timeline = clock.timeline
        left = clock.end - clock.position - timeline.dropped
        has_room = left >= (timeline.accumulation if self.is_shortened else 1)
        is_gone = clock.run.is_shared or self._has_had_short_batch
        if timeline.dropped and is_gone and not has_room:
            clock.skip_to(clock.end)

    def close(self) -> bool:
        """Take back the batches that the script has not trained on. Returns ``has_trained``."""
        clock = self.clock
        untrained = 0
        if self._is_in_iteration:
            self.ends_in_short_batch = self._is_batch_short
            has_stepped = clock.end_iteration(is_overdue=True)
            self._is_in_iteration = False
            self.iterations += has_stepped
            self.steps += has_stepped
            untrained = int(not has_stepped)
        has_trained = self.has_trained
        if not has_trained:
            untrained = clock.pattern.open
        clock.add_iterations(-untrained)
        if not clock.is_idle:
            self._put_back = self.reader.put_back(untrained, restarts=not has_trained)
        self._check_length_reads()
        self.reader.end_pass(self.iterations if self.is_complete else None)
        clock.end_pass(is_whole=self.is_complete and has_trained)
        return has_trained

    def count_as_trained(self) -> None:
        """After ``close``, count a pass without a step and its examples after all."""
        self.clock.add_iterations(self.iterations)
        self.reader.take_again(min(self._put_back, self.iterations))

    def _check_length_reads(self) -> None:
        """Warn if the script may look for the last batch by ``len(loader)``.

        A script that has stated ``manual_lr`` or its accumulation needs that length for those.
        """
        reads = self.reader.length_reads - self._length_reads
        has_reason = self._loop.rate_watch is None or self.reader.accumulation is not None
        is_short = self.steps and self.is_shortened and not self.is_missed
        if is_short and not has_reason and reads > max(self.iterations / 2, 2):
            batches = len(self.reader.loader)
            self._loop.script.caution(cautions.pass_is_shorter(self.iterations, batches))
