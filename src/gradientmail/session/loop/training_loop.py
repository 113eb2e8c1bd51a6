"""Counts the steps of a session that was given the optimizer.

A hook only records that an optimizer has stepped. The step is counted, and commits are written,
when the loop next calls the session. By then all optimizers have stepped, and the script has
clamped or averaged its weights and reported its loss.
"""

import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from gradientmail.backend.torch.not_finite import reset_not_finite
from gradientmail.backend.torch.samples import sample_of
from gradientmail.backend.torch.shards import local
from gradientmail.events import Event, LoopCaution
from gradientmail.node.causes import LEFT_EPOCH, LEFT_LOOP, UNCLOSED, Cause
from gradientmail.session.data.contents import digest
from gradientmail.session.data.loader_shard import LoaderShard, ShardOptions
from gradientmail.session.job.description import Job
from gradientmail.session.job.job_worker import JobWorker
from gradientmail.session.job.plan import JobPlan
from gradientmail.session.job.progress import JobProgress
from gradientmail.session.loop import cautions
from gradientmail.session.loop.batch_size import samples_or_one
from gradientmail.session.loop.ema import MovingAverage, statistics_of
from gradientmail.session.loop.optimizer_hooks import OptimizerHooks, trained_by
from gradientmail.session.loop.rate_watch import RateWatch
from gradientmail.session.loop.rates import kind_of
from gradientmail.session.loop.schedulers import Schedulers
from gradientmail.session.loop.settings import lasting_settings, model_settings, schedule_settings
from gradientmail.session.loop.timeline import LoopLength

if TYPE_CHECKING:
    from gradientmail.session.loop.loop_clock import LoopClock

STILL_AT_RATE_0 = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
"""These optimizers leave the weights alone if their learning rate is 0. Others may not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionCalls:
    """The functions through which a ``TrainingLoop`` uses its ``Session``, without importing it."""

    worker: Callable[[], JobWorker]
    """Returns the worker, and joins the run if that is still to do."""
    begin_job: Callable[[JobPlan, Job], JobProgress]
    """Joins the run, or creates it with this plan, and checks that it is this job's."""
    has_joined: Callable[[], bool]
    may_have_run: Callable[[], bool]
    """False if the mailbox is known to hold no run yet."""
    has_block: Callable[[], bool]
    """Whether the script uses the session in a ``with`` block."""
    rate_factor: Callable[[], float]
    momentum_power: Callable[[], float]
    open_shard: Callable[[object, ShardOptions], LoaderShard]
    note_batch: Callable[[object, LoaderShard], None]
    leave: Callable[[], None]
    """Closes the session from inside its loop. The script may go on calling ``step``."""
    raise_failure: Callable[[], None]
    """Raises the error of a job that has failed, unless a ``with`` block will do so later."""


def _nothing() -> None:
    pass


class TrainingLoop:
    """The part of a ``Session`` that was given ``optimizer=``: it follows the script's loop.

    It counts optimizer steps through hooks, scales the learning rate, and holds the script's
    schedulers and EMA.
    """

    def __init__(
        self,
        session: SessionCalls,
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
        self.optimizer_kind = kind_of(_listed(optimizer))
        self._model = model
        self._trained_modules = [module for module in model.modules() if _trains(module)]
        self.schedulers = Schedulers(_listed(scheduler))
        self.ema = None if ema is None else MovingAverage(model, ema, ema_decay, self.emit)
        self.rate_watch = RateWatch(self.schedulers, self.caution)
        self.length: LoopLength | None = None
        self.planner: Callable[[], JobPlan | None] = lambda: None
        """Returns the plan for a run that is created now."""
        self.clock: LoopClock | None = None
        self.has_loader = False
        """Whether the script has called ``Session.shard``."""
        self.has_begun = False
        """Whether it has asked for a step number, or for a batch that it may train on."""
        self.is_idle = False
        """Whether the optimizers step with a learning rate of 0."""
        self.is_released = False
        self.has_ended_run = False
        self.on_repeated_step: Callable[[], None] = _nothing
        """Called if an optimizer steps again before its last step was counted."""
        self.before_close: Callable[[], None] = _nothing
        """Called if the script closes the session before the loop does."""
        self.on_release = ExitStack()
        self._kept: list[tuple[Tensor, Tensor]] = []
        self.cause_at_exit: Cause = UNCLOSED
        """Why the node leaves if the program exits now, as far as that is known."""
        self._left_with: Tensor | None = None
        """A sample of the weights, if the script has left its loop early."""
        self._cautions = set[str]()
        self._factor_in_use: float | None = None
        self._power_in_use = 1.0
        self._reported_samples: int | None = None
        self._drawn_samples = 0
        self._has_drawn = False
        """Whether the training thread has drawn a batch since the last counted step."""
        self._thread = threading.get_ident()
        self.hooks = OptimizerHooks(
            model,
            _listed(optimizer),
            before_step=self._before_step,
            after_step=self._after_step,
            factor=self._factor,
            power=self._power,
            warn=self.caution,
        )

    # The script and its job

    def default_group(self) -> object:
        """Return the process group of the model's DDP wrapper; None unless it has several ranks."""
        for module in self._model.modules():
            if isinstance(module, nn.parallel.DistributedDataParallel):
                group: Any = module.process_group
                return group if group.size() > 1 else None
        return None

    def mode(self) -> tuple[bool, bool]:
        """Return whether gradients are enabled, and whether the model is in training mode."""
        return torch.is_grad_enabled(), any(module.training for module in self._trained_modules)

    def set_length(self, length: LoopLength, planner: Callable[[], JobPlan | None]) -> None:
        """Give the loop its length. Stating the same one again continues the loop."""
        earlier = self.length
        if earlier is None and not self.has_begun:
            self.length = length
            self.planner = planner
        elif earlier is None or (earlier.span.stop, earlier.unit) != (
            length.span.stop,
            length.unit,
        ):
            raise RuntimeError(
                "a session has one loop of one length, which it must get before the first step. "
                "For another stage of training, use another session and another mailbox"
            )

    def describe_job(self, length: LoopLength, batch_size: int) -> Job:
        """Return the settings that are the same at each start of this job.

        A script that resumes from a later step may have built its optimizer from the checkpoint.
        """
        settings = model_settings(self._model)
        if length.span.start <= 1:
            settings |= lasting_settings(self.hooks.optimizers)
        settings["schedulers"] = str([type(each).__name__ for each in self.schedulers.all])
        if length.unit == "epochs":
            settings["loop.epochs"] = str(length.span.stop)
        compared = schedule_settings(self.schedulers.all)
        if length.unit != "epochs":
            compared[f"schedule.{length.unit}"] = str(length.span.stop)
        return Job(digest(repr(settings)), settings, batching=[batch_size], compared=compared)

    @contextmanager
    def joining(self) -> Generator[None]:
        """Wrap the loading of the run's weights, which may happen after a backward pass."""
        with nullcontext() if self.ema is None else self.ema.following_join():
            yield
        if (
            self.session.worker().run_state.rounds_seen >= 0
        ):  # the gradients are of replaced weights
            self._model.zero_grad(set_to_none=False)
        self.hooks.begin_iteration()

    def emit(self, event: Event) -> None:
        """Send an event to the node's callbacks."""
        self.session.worker().emit(event)

    def caution(self, caution: LoopCaution) -> None:
        """Warn once of each subject."""
        if caution.subject not in self._cautions:
            self._cautions.add(caution.subject)
            self.emit(caution)

    # Counting steps

    @property
    def global_step(self) -> int:
        """The value of ``Session.global_step``."""
        self.rate_watch.reads_step = True
        if self.clock is not None:
            return self.clock.global_step
        if self.has_begun and self.length is None:
            raise RuntimeError(
                "session.global_step needs a loop over session.epochs or session.steps. Otherwise "
                "use session.progress or session.samples_seen"
            )
        return 0

    def count_step(self) -> None:
        """Count the pending step, if there is one."""
        if self.clock is not None:
            self.clock.count_step()
        elif self.length is None and self.hooks.take_step():
            reported = self.take_reported()
            drawn = self._drawn_samples
            self._drawn_samples = 0
            self._has_drawn = False
            self.session.worker().step(max(drawn, 1) if reported is None else reported)

    def report(self, samples: int | None) -> None:
        """Record the ``samples`` that the script passed to ``Session.step``."""
        if samples is not None:
            self._reported_samples = (self._reported_samples or 0) + samples
        self.hooks.is_reported = True
        if self.length is None:
            self._end_unplanned_iteration()

    def take_reported(self) -> int | None:
        """The samples that the script has reported since the last call, if any."""
        reported = self._reported_samples
        self._reported_samples = None
        return reported

    def counted[T](self, batches: Iterator[T], loader: Iterable[T]) -> Iterator[T]:
        """Yield the ``batches`` of ``Session.batches``, and count the steps between them."""
        for batch in batches:
            self._drawn_samples += samples_or_one(batch)
            is_training_thread = threading.get_ident() == self._thread
            self._has_drawn |= is_training_thread
            yield batch
            if self.length is not None or not is_training_thread:
                continue
            if self.hooks.is_reported:  # then that call marks the end of an iteration
                self.count_step()
            else:
                self._end_unplanned_iteration()
        while self.length is not None and not self.is_released:  # repeat until the loop's end
            is_empty = True
            for batch in loader:
                is_empty = False
                yield batch
                if self.is_released:
                    return
            if is_empty:
                return

    def _end_unplanned_iteration(self) -> None:
        self.hooks.end_iteration()
        self.count_step()
        self.hooks.begin_iteration()

    # The optimizers' hooks

    def _factor(self) -> float:
        if self.is_released:
            return 1.0
        if self.is_idle:
            return 0.0
        if self.clock is None or self.clock.progress.rate_factor != self._factor_in_use:
            self._factor_in_use = self.session.rate_factor()  # this also reports it as applied
        return self._factor_in_use or 0.0

    def _power(self) -> float:
        if self.is_released or self.is_idle:
            return 1.0
        if self.clock is None or self.clock.progress.momentum_power != self._power_in_use:
            self._power_in_use = self.session.momentum_power()
        return self._power_in_use

    def _before_step(self, optimizer: object, is_repeated: bool) -> None:
        if self.is_released:
            if self.session.has_joined():
                self.caution(cautions.TRAINS_AFTER_END)
        elif self.length is not None:
            if not self.has_begun:
                raise RuntimeError(f"the optimizer steps, but {cautions.NO_SHARDED_LOADER}")
            if is_repeated:
                self.on_repeated_step()
            else:
                self.rate_watch.before_step(optimizer, is_idle=self.is_idle)
        elif self.has_loader:
            raise RuntimeError(f"the optimizer steps, but {cautions.NO_LENGTH}")
        elif self.schedulers.all or self.ema is not None:
            raise RuntimeError(
                "scheduler= and ema= need a loop over session.epochs or session.steps"
            )
        elif is_repeated and not self._has_drawn:  # several updates on one batch are one step
            self.count_step()
        self.has_begun = True

    def _after_step(self, optimizer: object) -> None:
        self.rate_watch.after_step(optimizer)
        for tensor, kept in self._kept:
            tensor.copy_(kept)

    def reset_not_finite(self) -> None:
        """After a NaN, reset what the restored parameters leave spoiled."""
        reset_not_finite(self._model, self.hooks.optimizers)
        if self.ema is not None:
            self.ema.reset_not_finite()

    def freeze(self) -> None:
        """Keep further steps from changing the model, including its running statistics."""
        self.is_idle = True
        others = [each for each in self.hooks.optimizers if type(each) not in STILL_AT_RATE_0]
        weights = (weight for weight in trained_by(others) if weight.requires_grad)
        tensors = (local(each).data for each in (*statistics_of(self._model), *weights))
        self._kept = [(tensor, tensor.to("cpu", copy=True)) for tensor in tensors]

    # Leaving

    def note_left(self, *, is_inside_pass: bool = False) -> None:
        """Note that the script has left its loop, by ``break`` or by an exception.

        Without a ``with`` block, nothing says which. So the session closes now only if the script
        has called ``end_run``, and otherwise at the program's exit.
        """
        if self.is_released or self.session.has_block() or not self.session.has_joined():
            return
        if self.session.worker().broadcast is not None or threading.get_ident() != self._thread:
            return  # the other ranks, or the training thread, may be anywhere
        if self.has_ended_run:
            self.end()
            self.leave()
        elif is_inside_pass:
            self.cause_at_exit = LEFT_EPOCH
        else:
            self.cause_at_exit = LEFT_LOOP
            self._left_with = sample_of(trained_by(self.hooks.optimizers))

    def is_as_left(self) -> bool:
        """Whether the script has left its loop early, and has not changed the weights since."""
        if self._left_with is None:
            return False
        return torch.equal(self._left_with, sample_of(trained_by(self.hooks.optimizers)))

    def end(self) -> None:
        """Count the last step, since the script closes the session."""
        self.before_close()
        if self.clock is None:
            self.count_step()
        else:
            self.clock.end()

    def leave(self) -> None:
        """Close the session before the job's end."""
        self.session.leave()
        self.release()

    def release(self) -> None:
        """Stop counting steps, and release the model. Until ``close``, a further step warns."""
        self.is_released = True
        self.on_release.close()
        self._model = nn.Module()
        self._trained_modules.clear()
        self._kept.clear()
        self.schedulers.clear()
        self.ema = None

    def close(self) -> None:
        """Release the loop, and unhook the optimizers."""
        self.hooks.remove()
        self.release()


def _trains(module: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in module.parameters(recurse=False))


def _listed(value: object) -> list[Any]:
    if isinstance(value, (list, tuple)):
        return list(value)
    return [] if value is None else [value]
