"""Counts the steps of a session that was given the optimizer.

A hook only records that an optimizer has stepped. The step is counted, and commits are written,
when the loop next calls the session. By then all optimizers have stepped, and the script has
clamped or averaged its weights and reported its loss.
"""

import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any, Protocol

from torch import Tensor, nn

from gradientmail.events import Event
from gradientmail.events.reporting import logger
from gradientmail.learner.learner import Outlook
from gradientmail.loops.batch_size import samples_or_one
from gradientmail.loops.ema import MovingAverage, statistics_of
from gradientmail.loops.hooks import OptimizerHooks
from gradientmail.loops.plan import LoopPlan
from gradientmail.loops.schedules import ScriptScheduler, script_schedulers


class LoopSession(Protocol):
    """The part of a ``Session`` that a loop uses. Calling any method joins the run."""

    def outlook(self) -> Outlook:
        """The state of the run, which is the same on all ranks."""
        ...

    def total_samples(self) -> int | None:
        """The run's length."""
        ...

    def is_first_rank(self) -> bool:
        """Whether this process is the first rank of its node."""
        ...

    def rate_factor(self) -> float:
        """The factor for the learning rate of the optimizer step that is about to be made."""
        ...

    def step(self, samples: int) -> None:
        """Count an optimizer step, and sync if a round is due."""
        ...

    def note(self, metrics: Mapping[str, object]) -> None:
        """Add metrics to the next step."""
        ...

    def announce(self, event: Event) -> None:
        """Send an event to the node's callbacks."""
        ...

    def finish(self, *, end_run: bool) -> None:
        """Close the session from inside its loop. The script may go on calling ``step``."""
        ...


class TrainingLoop:
    """The optimizers, schedulers and EMA of a script."""

    def __init__(
        self,
        session: LoopSession,
        model: object,
        *,
        optimizer: object,
        scheduler: object,
        ema: object,
        ema_decay: float | None,
    ) -> None:
        """Check these arguments of ``Session``, and hook the optimizers."""
        if not isinstance(model, nn.Module):
            raise TypeError(
                f"optimizer= is for a torch.nn.Module. With a {type(model).__name__}, call "
                "session.step after every optimizer step"
            )
        if not _listed(optimizer):
            raise ValueError("optimizer= is an empty list")
        self.session = session
        self._model = model
        self.schedulers: list[ScriptScheduler] = script_schedulers(_listed(scheduler))
        self.ema = None if ema is None else MovingAverage(model, ema, ema_decay, session.announce)
        self.plan: LoopPlan | None = None
        self.count_step: Callable[[], object] = self._count_unplanned_step
        """Counts the pending step, if there is one. A loop with a plan replaces it."""
        self.has_begun = False
        self.is_idle = False
        """Whether the optimizers step with a learning rate of 0."""
        self.is_released = False
        self.before_close: list[Callable[[], None]] = []
        """Called if the script closes the session before the loop does."""
        self.on_release = ExitStack()
        self._kept_buffers: list[tuple[Tensor, Tensor]] = []
        self._reported_samples: int | None = None
        self._drawn_samples = 0
        self._has_warned = False
        self._thread = threading.get_ident()
        self.hooks = OptimizerHooks(
            model,
            _listed(optimizer),
            before_step=self._before_step,
            after_step=self._restore_buffers,
            factor=self._factor,
        )

    def default_group(self) -> object:
        """Return the process group of the model's DDP wrapper; None unless it has several ranks."""
        for module in self._model.modules():
            if isinstance(module, nn.parallel.DistributedDataParallel):
                group: Any = module.process_group
                return group if group.size() > 1 else None
        return None

    @contextmanager
    def joining(self) -> Generator[None]:
        """Wrap the loading of the run's weights, which may happen after a backward pass."""
        with nullcontext() if self.ema is None else self.ema.following_join():
            yield
        if self.session.outlook().rounds_seen >= 0:  # the gradients belong to the replaced weights
            self._model.zero_grad(set_to_none=False)
        self.hooks.begin_iteration()

    def report(self, samples: int | None) -> None:
        """Record the ``samples`` that the script passed to ``Session.step``."""
        if samples is not None:
            self._reported_samples = (self._reported_samples or 0) + samples
        self.hooks.is_reported = True
        if self.plan is None:
            self._end_unplanned_iteration()

    def _end_unplanned_iteration(self) -> None:
        self.hooks.end_iteration()
        self.count_step()
        self.hooks.begin_iteration()

    def take_reported(self) -> int | None:
        """The samples that the script has reported since the last call, if any."""
        reported = self._reported_samples
        self._reported_samples = None
        return reported

    def counted[T](self, batches: Iterator[T], loader: Iterable[T]) -> Iterator[T]:
        """Yield the ``batches`` of ``Session.batches``, and count the steps between them."""
        for batch in batches:
            self._drawn_samples += samples_or_one(batch)
            yield batch
            if self.plan is not None or threading.get_ident() != self._thread:
                continue
            if self.hooks.is_reported:  # then that call marks the end of an iteration
                self.count_step()
            else:
                self._end_unplanned_iteration()
        while self.plan is not None and not self.is_released:  # repeat until the plan is complete
            is_empty = True
            for batch in loader:
                is_empty = False
                yield batch
                if self.is_released:
                    return
            if is_empty:
                return

    def freeze(self) -> None:
        """Keep further steps from changing the model, including its running statistics."""
        self.is_idle = True
        self._kept_buffers = [(buffer, buffer.clone()) for buffer in statistics_of(self._model)]

    def end(self) -> None:
        """Count the last step, since the script closes the session."""
        self.count_step()
        for call in self.before_close:
            call()

    def release(self) -> None:
        """Stop counting steps, and release the model. Until ``close``, a further step warns."""
        self.is_released = True
        self.on_release.close()
        self._model = nn.Module()
        self._kept_buffers.clear()
        self.schedulers.clear()
        self.ema = None

    def close(self) -> None:
        """Release the loop, and unhook the optimizers."""
        self.hooks.remove()
        self.release()

    def _factor(self) -> float:
        if self.is_released:
            return 1.0
        return 0.0 if self.is_idle else self.session.rate_factor()

    def _before_step(self, is_repeated: bool) -> None:
        if self.is_released:
            if not self._has_warned:
                logger.warning(
                    "the script trains on after the length that it gave session.shard or "
                    "session.steps, so its model is no longer the run's result. If the loop ends "
                    "by a step counter of its own, loop over session.steps(total) instead"
                )
            self._has_warned = True
        elif self.plan is not None:
            if not self.has_begun:
                raise RuntimeError(
                    "the optimizer steps, but the loop does not iterate over the result of "
                    "session.shard or session.steps. Use that object itself: a loader that is "
                    "rebuilt from it, for example to skip batches, is not sharded"
                )
        elif self.schedulers or self.ema is not None:
            raise RuntimeError(
                "scheduler= and ema= need a loop over session.shard or session.steps"
            )
        elif is_repeated:
            self.count_step()
        self.has_begun = True

    def _restore_buffers(self) -> None:
        for buffer, kept in self._kept_buffers:
            buffer.data.copy_(kept)

    def _count_unplanned_step(self) -> None:
        if not self.hooks.take_step():
            return
        reported = self.take_reported()
        drawn = self._drawn_samples
        self._drawn_samples = 0
        self.session.step(max(drawn, 1) if reported is None else reported)


def _listed(value: object) -> list[Any]:
    if isinstance(value, (list, tuple)):
        return list(value)
    return [] if value is None else [value]
