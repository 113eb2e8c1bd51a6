"""The loader that ``Session.shard`` returns. Each pass yields this node's share of one epoch."""

import math
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Any

from gradientmail.data.feed import Feed
from gradientmail.data.parts import length_of
from gradientmail.data.samplers import indexed_loader
from gradientmail.loops.batch_size import samples_or_one
from gradientmail.loops.following import PlanFollower
from gradientmail.loops.plan import LoopPlan, checked_count, checked_range
from gradientmail.loops.stopping import LoopStopped

_END: Any = object()


def plan_of(loader: Any, epochs: object, steps: object, accumulation: int | None) -> LoopPlan:
    """Check the arguments of ``Session.shard``, and return the plan that they describe."""
    if (epochs is None) == (steps is None):
        raise TypeError("session.shard needs the training's length: either epochs= or steps=")
    batches = length_of(loader)
    if not batches:
        raise ValueError(
            "session.shard needs a loader with a length of at least one batch. For a stream, loop "
            "over session.steps(total), and take the batches from session.batches(loader)"
        )
    if accumulation is not None:
        accumulation = checked_count("accumulation", accumulation)
    if steps is None:
        span = checked_range("epochs", epochs)
        start = span.start * batches
        stop = span.stop * batches
    elif accumulation is None:
        raise TypeError("steps= needs accumulation=, the number of batches in an optimizer step")
    else:
        span = checked_range("steps", steps)
        start = _batches_in(span.start, batches, accumulation)
        stop = _batches_in(span.stop, batches, accumulation)
    samples = max(round(_examples_in(loader) / batches), 1)
    return LoopPlan(
        start=start, stop=stop, epoch=batches, samples=samples, accumulation=accumulation
    )


def _batches_in(steps: int, epoch_batches: int, accumulation: int) -> int:
    epochs, rest = divmod(steps, math.ceil(epoch_batches / accumulation))
    return epochs * epoch_batches + rest * accumulation


def _examples_in(loader: Any) -> int:
    """The size of the data set; 0 if it is unknown."""
    if isinstance(loader, Sequence):
        return len(loader) * samples_or_one(loader[0])
    return length_of(getattr(indexed_loader(loader) or loader, "dataset", None)) or 0


class ShardedLoader[T]:
    """Wraps a loader. Its length and its other attributes are those of that loader."""

    def __init__(
        self,
        loader: Iterable[T],
        follower: PlanFollower,
        open_feed: Callable[[], Feed],
        note_batch: Callable[[T, Feed], None],
    ) -> None:
        self._loader = loader
        self._passes = _Passes(loader, follower, open_feed, note_batch)
        self._length = follower.plan.epoch

    def __iter__(self) -> Iterator[T]:
        return self._passes.next_pass()

    def __len__(self) -> int:
        return self._length

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in ("_loader", "_passes", "_length"):
            super().__setattr__(name, value)
        else:
            setattr(self._loader, name, value)


def unwrapped[T](loader: Iterable[T]) -> Iterable[T]:
    """Return the script's own loader. A re-run notebook cell passes in the earlier wrapper."""
    return vars(loader)["_loader"] if isinstance(loader, ShardedLoader) else loader


class _Passes[T]:
    """Iterates over one loader. A pass without optimizer steps, such as validation, is no epoch."""

    def __init__(
        self,
        loader: Iterable[T],
        follower: PlanFollower,
        open_feed: Callable[[], Feed],
        note_batch: Callable[[T, Feed], None],
    ) -> None:
        self._loader = loader
        self._follower = follower
        self._open_feed = open_feed
        self._note_batch = note_batch
        self._feed: Feed | None = None
        self._batches: Iterator[T] = iter(())
        self._drawn = 0
        """The batches that were taken from ``_batches``."""
        self._epoch = follower.plan.start // follower.plan.epoch
        self._began_at: tuple[int, int, int] | None = None
        """The follower's ``steps``, ``position`` and ``run.done`` when the last pass began."""
        self._open_pass: tuple[Iterator[T], int] | None = None
        """The unfinished pass that yielded most recently, and the step count when it began."""
        follower.loop.before_close.append(self._check_complete)
        follower.loop.on_release.callback(self._close_feed)

    def next_pass(self) -> Iterator[T]:
        """Yield this node's batches of the next epoch.

        A pass that is nested in an epoch, or follows the last epoch, yields the whole loader.
        """
        follower = self._follower
        if follower.loop.is_released or self._is_within_epoch():
            yield from self._loader
            return
        follower.begin()
        self._account_for_last_pass()
        steps = follower.steps
        this_pass = self._epoch_batches()
        try:
            for batch in this_pass:
                self._open_pass = this_pass, steps
                yield batch
        finally:
            if self._open_pass == (this_pass, steps):
                self._open_pass = None

    def _is_within_epoch(self) -> bool:
        if self._open_pass is None:
            return False
        _, steps = self._open_pass
        return self._follower.steps > steps or bool(self._follower.loop.hooks.stepped)

    def _epoch_batches(self) -> Iterator[T]:
        follower = self._follower
        feed = self._feed or self._open_feed()
        self._feed = feed
        steps = follower.steps
        self._began_at = steps, follower.position, follower.run.done
        end = min((self._epoch + 1) * follower.plan.epoch, follower.plan.stop)
        # restart the workers, so that they see the script's changes to its data set
        if feed.is_dealt:
            self._batches = iter(())
        is_past_plan = follower.position >= end
        with closing(self._unsharded()) as spare_batches:
            while follower.position < end:
                self._leave_if_interrupted()
                follower.begin_iteration()
                batch = _END if follower.loop.is_idle else self._draw(feed)
                yield next(spare_batches) if batch is _END else batch
                if follower.end_iteration():
                    follower.skip(end)
        if self._drawn == follower.plan.epoch:  # the loader may have code after its last batch
            next(self._batches, None)
        if end == follower.plan.stop and (follower.steps > steps or is_past_plan):
            follower.finish()
            follower.loop.release()

    def _account_for_last_pass(self) -> None:
        """Advance the epoch if the last pass made a step, even if the script left it early."""
        if self._began_at is None:
            return
        follower = self._follower
        follower.end_iteration()
        steps, position, done = self._began_at
        if follower.steps == steps:
            follower.rewind(position, done)
        else:
            self._epoch += 1
            follower.position = min(self._epoch * follower.plan.epoch, follower.plan.stop)

    def _draw(self, feed: Feed) -> T:
        """Return the next batch, or ``_END`` if the run ends while a stream is fast-forwarded."""
        batch = next(self._batches, _END)
        if batch is _END:
            self._batches = feed.epoch()
            self._drawn = 0
            batch = next(self._batches, _END)
        if batch is not _END:
            self._drawn += 1
            self._note_batch(batch, feed)
        return batch

    def _unsharded(self) -> Generator[T]:
        """Batches for idle steps, which must not use up the run's data."""
        while True:
            batch = _END
            for batch in self._loader:
                yield batch
            if batch is _END:
                raise ValueError("the loader has no batches, or cannot start again")

    def _leave_if_interrupted(self) -> None:
        """Raise ``LoopStopped`` if this node was asked to stop.

        Merely ending the pass would let the script checkpoint its remaining epochs as done.
        """
        if self._follower.is_interrupted:
            loop = self._follower.loop
            signal = loop.session.outlook().signal
            loop.session.finish(end_run=False)
            loop.release()
            raise LoopStopped(128 + signal if signal else 0)

    def _check_complete(self) -> None:
        follower = self._follower
        if not follower.loop.has_begun:
            return
        if follower.position >= follower.plan.stop:  # the script has left its last pass by break
            follower.finish()
        elif not follower.is_interrupted:
            follower.warn(
                f"the loop ended at {follower.position / follower.plan.stop:.0%} of the length "
                "that session.shard was given. If the script has resumed from a checkpoint, pass "
                "the epochs that are left: epochs=range(done, total)"
            )

    def _close_feed(self) -> None:
        self._batches = iter(())
        if self._feed is not None:
            self._feed.close()
        self._feed = None
