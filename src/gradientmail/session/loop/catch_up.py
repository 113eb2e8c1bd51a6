"""Advances a script's schedulers and EMA over the steps and epochs that other nodes have made."""

from collections.abc import Callable

from gradientmail.session.loop.script import Script
from gradientmail.session.loop.step_pattern import StepPattern
from gradientmail.session.loop.timeline import Timeline

AHEAD = 0.05
"""A checkpoint may be ahead of its run by this fraction of the job, or by an epoch."""
AHEAD_STEPS = 32
"""In a short job, it may also be ahead by this many steps."""


class CatchUp:
    """Advances the script's schedulers and EMA over the iterations that other nodes have made.

    It collects these skipped iterations and epochs until it is known how far the script moves its
    schedulers in one step.
    """

    def __init__(
        self,
        script: Script,
        pattern: StepPattern,
        start: int,
        origin: int,
        steps_before: Callable[[int], int],
    ) -> None:
        """The script's loop begins at iteration ``start``, and its step 0 is at ``origin``.

        ``steps_before`` gives the optimizer steps from there to an iteration.
        """
        self._steps_before = steps_before
        self._script = script
        self._pattern = pattern
        self._start = start
        self._origin = origin
        self._spans: list[tuple[int, int]] = []
        self._epochs = 0
        self._undone: list[tuple[float, ...]] = []
        self._restored: list[int] | None = None
        """The schedulers' positions on joining, if the node has skipped ahead then."""
        self._joined_at = start

    @property
    def is_pending(self) -> bool:
        """Whether the schedulers lack something that the node has skipped."""
        return bool(self._spans or self._epochs or self._undone)

    def join_at(self, iteration: int) -> None:
        """Skip from the start of the script's loop to where the run is."""
        if iteration != self._start:
            self._restored = self._script.schedulers.positions()
            self._joined_at = iteration
            self.skip(self._start, iteration)

    def skip(self, first: int, stop: int) -> None:
        """Note that other nodes have made the iterations from ``first`` up to ``stop``."""
        self._spans.append((first, stop))

    def skip_epochs(self, count: int) -> None:
        """Note that the script never gets this many epochs."""
        self._epochs += count

    def redo_end_of_epoch(self, moves: tuple[float, ...]) -> None:
        """Note the undone ``moves`` of an idle step, which include those at the epoch's end."""
        if any(moves):
            self._undone.append(moves)

    def apply(self, timeline: Timeline, *, counts_epochs: bool) -> None:
        """Move the schedulers and the average. Without schedulers, a guessed accumulation will do.

        ``counts_epochs`` is False in a loop over steps.
        """
        script = self._script
        usual = self._pattern.usual
        if not self.is_pending or (usual is None and script.schedulers):
            return
        steps = sum(
            self._steps_before(end) - self._steps_before(first) for first, end in self._spans
        )
        if script.ema is not None:
            script.ema.advance(steps)
        if usual is not None:
            moves = [
                pace * steps if pace else self._epochs + sum(own[index] for own in self._undone)
                for index, pace in enumerate(usual.moves)
            ]
            for index, position in enumerate(self._restored or ()):
                if usual.moves[index] or counts_epochs:
                    moves[index] -= self._checkpointed(timeline, position, usual.moves[index])
            script.schedulers.advance(moves)
        self._spans.clear()
        self._undone.clear()
        self._epochs = 0
        self._restored = None

    def _checkpointed(self, timeline: Timeline, position: int, pace: float) -> float:
        """Return the moves after the loop's start that a scheduler has from its checkpoint.

        A scheduler that is far ahead of the run has not come from a checkpoint of this run. It
        continues an earlier training, so its position says nothing.
        """
        epoch = timeline.epoch_length if timeline.epochs else 0
        margin = max(AHEAD * timeline.stop, epoch, AHEAD_STEPS * self._pattern.accumulation)
        latest = self._joined_at + int(margin)
        at_start, at_most = (
            pace * self._steps_before(iteration)
            if pace
            else timeline.epoch_of(iteration) - timeline.epoch_of(self._origin)
            for iteration in (self._start, latest)
        )
        return position - at_start if at_start < position <= at_most else 0
