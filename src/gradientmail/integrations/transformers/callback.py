"""A callback for the ``Trainer`` of transformers, and for TRL's trainers.

A callback is not given the batches, the loss of a step, or the checkpoint that training resumes
from. ``Trainer`` also calls its own loggers before a user's callbacks. So this callback finds the
trainer that calls it, and wraps six of the trainer's methods during training. If the trainer's
constructor gets the callback, it also wraps ``train``.
"""

import math
import operator
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import cache, partial, update_wrapper, wraps
from pathlib import Path
from typing import Any

import torch
from transformers import (
    PrinterCallback,
    ProgressCallback,
    Trainer,
    TrainerCallback,
)

from gradientmail.backend.torch.zero import check_config
from gradientmail.data.feed import Feed, FeedOptions
from gradientmail.data.loaders import checked_deal
from gradientmail.data.streams import StreamFeed
from gradientmail.events.metrics import PREFIX
from gradientmail.integrations.common.callers import calling_trainer
from gradientmail.integrations.common.counting import Count
from gradientmail.integrations.common.length import TotalSamples, has_end
from gradientmail.integrations.common.membership import Membership, Plan, tell_of_rest
from gradientmail.integrations.transformers.checkpoints import Checkpoints, Saved
from gradientmail.integrations.transformers.epochs import TransformersEpochs
from gradientmail.integrations.transformers.fractions import TransformersFractions
from gradientmail.loops.schedules import RunSchedule, can_follow, rate_of
from gradientmail.mailbox.base import Mailbox
from gradientmail.session.reading import open_feed
from gradientmail.session.session import Session, member_of

PRINTED = frozenset(PREFIX + name for name in ("round", "learners", "loss"))
"""The run's metrics in the trainer's log line. Its loggers get all."""
PRINTERS = (PrinterCallback, ProgressCallback)
NO_RESULTS = ("epoch", "_runtime", "_per_second", "_time", "_tokens", "_tokens_seen")
"""The endings of the entries in an evaluation that say nothing of the model."""

type Method = Callable[..., Any]


class _Preempted(BaseException):
    """Breaks off an evaluation."""


class GradientMailCallback(TrainerCallback):
    """Makes a ``Trainer``, with all its processes, a node of the run in ``mailbox``.

    It leaves the run after the last step, before the trainer evaluates and saves. The last
    checkpoint therefore holds the newest commit. When the trainer chooses the best checkpoint, it
    judges the last one by that commit's metrics. After a signal of ``stop_on`` it saves first.

    Args:
        mailbox: where the run is: a folder, ``s3://bucket/prefix``, or a store.
        total_samples: the length of a new run. With ``"trainer"``, the nodes share the steps that
            the creator's trainer would make alone. A number is in the unit of ``count``.
        count: how to count a batch, unless ``total_samples`` is ``"trainer"``. ``"auto"`` counts
            labelled tokens if the batch has them, else samples. ``"samples"`` always counts
            samples. A function gets the batch and returns its count.
        deal: as in ``Session.batches``. Only a run with a length deals the data.
        options: passed to ``Session``.

    """

    _deal: bool | str = True
    _feed: Feed | None = None
    _iterators: tuple[object, Iterator[Any]] | None = None
    """The trainer's iterator over this epoch, and the one that is read in its place."""
    _run_epochs: TransformersEpochs | None = None
    _fractions: TransformersFractions | None = None
    _checkpoints: Checkpoints | None = None
    _left_to_us: Saved | None = None
    """The script's checkpoint, if the callback is to load it in the trainer's place."""
    _has_result = False
    """Whether the run is finished, and this node has a checkpoint of its last commit."""
    _own_epoch = 0.0
    """The value of ``state.epoch`` by the trainer's own loop."""
    _has_checked_weights = False
    """Whether the present evaluation has found out if it measures the commit."""

    def __init__(
        self,
        mailbox: Mailbox | str | Path,
        *,
        total_samples: TotalSamples = None,
        count: Count = "auto",
        deal: bool | str = True,
        **options: Any,
    ) -> None:
        self._member = Membership(mailbox, count, total_samples, options)
        self._deal = checked_deal(deal)
        offer_checkpoints()
        self._trainer: Any = None
        self._wrapped = ExitStack()
        """Takes back what a training has changed in the trainer."""
        self._loss: torch.Tensor | None = None
        self._is_batch_uncounted = False
        """Whether the present micro-batch has yet to be counted."""
        self._stop_postponed = False
        self._may_break_off = False
        """Whether an evaluation is under way that a signal may end."""
        self._saved_at = -1
        """The step of the newest checkpoint."""
        self._is_fresh = True
        """Whether the training has begun at step 0."""

    @property
    def session(self) -> Session | None:
        """The open session; None before and after the training."""
        return self._member.session

    @property
    def stop_signal(self) -> int | None:
        """The signal of ``stop_on`` that has ended the last training, if any."""
        return self._member.stop_signal

    # The trainer's events

    def _takes_over(self, trainer: Any, choice: Any) -> bool:
        """Whether the callback will load the checkpoint of the script's ``choice``."""
        saved = Checkpoints(trainer, self._member).misleading(choice)
        self._left_to_us = saved or self._left_to_us
        return saved is not None

    def on_init_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Refuse a configuration of DeepSpeed before the trainer builds its engine."""
        if args.deepspeed_plugin is not None:
            check_config(args.deepspeed_plugin.deepspeed_config, args.world_size)

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Resume, unless the trainer has loaded a checkpoint, and join the run."""
        self._detach()  # an earlier training may have ended by an exception
        trainer, checkpoint = calling_trainer(Trainer)
        if state.is_hyper_param_search:
            raise ValueError(
                "the trials of a hyperparameter search would all train one run; search without "
                "GradientMailCallback"
            )
        checkpoints = Checkpoints(trainer, self._member)
        loaded = None if checkpoint is None else Path(checkpoint)
        resumed = checkpoints.resume(loaded, self._left_to_us, self._wrapped)
        self._left_to_us = None
        plan = _plan_of(args, state, has_skipped=not checkpoints.is_loaded_here)
        model = trainer.model_wrapped if trainer.is_deepspeed_enabled else trainer.model
        sharing = _sharing(trainer)
        self._member.join(
            model,
            plan,
            ranks=args.world_size,
            sharing=sharing,
            beside=vars(trainer),
            optimizer=checkpoints.job,
        )
        self._attach(trainer)
        self._member.scale_rates(trainer.optimizer, self._wrapped)
        self._member.shows_progress = not (args.disable_tqdm or _bars(trainer))  # in a notebook
        self._checkpoints = checkpoints
        if resumed is not None:
            self._saved_at = state.global_step
            checkpoints.restore_session(resumed)
        self._is_fresh = state.global_step == 0
        self._has_result = checkpoints.has_result
        if (position := self._member.position) is not None:
            checkpoints.begin_saving(int(plan.steps), self._wrapped)
            if checkpoints.is_loaded_here:  # the node's steps may be more than the run has of them
                state.max_steps += max(state.global_step - math.floor(position.step), 0)
        self._follow_run(kwargs["train_dataloader"], plan)

    def _follow_run(self, loader: Any, plan: Plan) -> None:
        """If the run has a length, let it decide the data, the epochs and the learning rate."""
        session = self.session
        position = self._member.position
        if session is None or position is None:
            return
        self._open_feed(session, loader, plan)
        # A stream's pass ends with the run's anyway. Data that is not dealt would begin again
        # after a shortened epoch, and its end would never be read.
        is_dealt = self._feed is not None and self._feed.is_dealt
        epoch_steps = math.ceil(operator.length_hint(loader) / plan.accumulation)
        if is_dealt and epoch_steps and not isinstance(self._feed, StreamFeed):
            self._run_epochs = TransformersEpochs(position, epoch_steps, self._trainer.state)
        if has_end(session, plan.steps):
            self._fractions = TransformersFractions(position, int(plan.steps), self._trainer.args)
        owner = _scheduler_owner(self._trainer)
        scheduler = owner.lr_scheduler
        if can_follow(session, scheduler, plan.steps):
            self._wrapped.callback(_restore_scheduler, owner)
            owner.lr_scheduler = RunSchedule(position, scheduler, int(plan.steps), scheduler.step)

    def _open_feed(self, session: Session, loader: Any, plan: Plan) -> None:
        done = 0 if self._trainer.args.ignore_data_skip else plan.done * plan.accumulation
        # The trainer gives its loader each epoch, if that takes one.
        options = FeedOptions(deal=self._deal, reshuffle=hasattr(loader, "set_epoch"), done=done)
        self._feed = open_feed(member_of(session), loader, options, plan.accumulation)
        self._wrapped.callback(self._feed.close)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Count the optimizer step; after the last one, leave the run."""
        if (session := self.session) is None:
            return
        was_skipped = self._trainer.accelerator.optimizer_step_was_skipped  # after an overflow
        self._member.step(None if was_skipped else self._loss)
        self._loss = None
        self._own_epoch = state.epoch
        if self._run_epochs is not None:
            self._run_epochs.end_step(state, control)
        if self._fractions is not None:
            self._fractions.end_step(args, state, control)
        scheduler = _scheduler_owner(self._trainer).lr_scheduler
        if isinstance(scheduler, RunSchedule):
            if was_skipped:
                scheduler.skipped_steps += 1
            scheduler.follow()
        elif self._is_fresh:
            self._member.see_rate(rate_of(self._trainer.optimizer))
        if control.should_training_stop or self._stop_postponed or self._member.stopping:
            self._finish(args, state, control)
        self._leave_result_alone(control)
        self._move_bar(state, session.progress)

    def _move_bar(self, state: Any, progress: float | None) -> None:
        """Let the bar show the run, or the trainer's own steps if these will end it sooner."""
        for display in _bars(self._trainer):
            if progress is not None and display.training_bar is not None:
                step = max(int(progress * state.max_steps), state.global_step)
                display.training_bar.update(step - display.training_bar.n)
                display.current_step = state.global_step  # so that it adds nothing itself

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Leave the run if training ends here unexpectedly, as when the data runs out."""
        epochs = max(math.ceil(self._own_epoch), state.epoch or 0)
        is_last = control.should_training_stop or epochs >= state.num_train_epochs
        if self.stop_signal:
            self._save_and_leave(args, state, control)
        elif self.session is not None and is_last:
            self._finish(args, state, control)
            if state.global_step == self._saved_at == state.best_global_step:
                control.should_evaluate = False
                control.should_save = False  # keep the best checkpoint
        self._leave_result_alone(control)

    def _leave_result_alone(self, control: Any) -> None:
        if self._has_result:
            control.should_evaluate = False
            control.should_save = False

    def on_prediction_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Note whose weights are evaluated. After a signal, break the evaluation off."""
        if not self._has_checked_weights:
            self._has_checked_weights = True
            self._member.check_evaluated_weights()
        if self._may_break_off:
            self._member.check_signal(args.device)
            if self.stop_signal:
                raise _Preempted

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Pass the results on to the run."""
        metrics = kwargs.get("metrics") or {}
        results = {name: value for name, value in metrics.items() if not name.endswith(NO_RESULTS)}
        self._member.log_evaluation(results)
        self.on_save(args, state, control)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """If a stop is requested after a step has ended (early stopping), delay it by one step.

        This step's metrics and checkpoint come from the local parameters, and may be the best so
        far. The final commit needs its own step number, so that it does not overwrite them.
        """
        if self.stop_signal:
            self._save_and_leave(args, state, control)
        elif self.session is not None and control.should_training_stop:
            control.should_training_stop = False
            self._stop_postponed = True

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Shorten the line that is printed next, and go on as after a checkpoint."""
        logs = kwargs["logs"]
        for name in (self._member.metrics().keys() - PRINTED) & logs.keys():
            del logs[name]
        self.on_save(args, state, control)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Detach without writing a commit: the trainer may have loaded its best checkpoint."""
        if self.session is not None:  # the steps of its checkpoint have left it nothing to do
            tell_of_rest(self.session)
        try:
            if self._checkpoints is not None and not self.stop_signal:
                self._checkpoints.load_best_of_all_nodes()
        finally:
            self._detach()

    def _finish(self, args: Any, state: Any, control: Any) -> None:
        """Close the session, and ask the trainer to evaluate and save the final commit.

        If the trainer evaluates and saves once per epoch, it does both without being asked.
        """
        if self.stop_signal:
            self._save_and_leave(args, state, control)
            return
        self._close()
        control.should_training_stop = True
        if args.eval_strategy == "steps" and state.global_step >= (args.eval_delay or 0):
            control.should_evaluate = True
        if args.save_strategy == "steps":
            control.should_save = True

    def _save_and_leave(self, args: Any, state: Any, control: Any) -> None:
        """After a signal, ask for a checkpoint. Publish and leave when called again with one."""
        control.should_evaluate = False
        control.should_save = self._saved_at != state.global_step and args.save_strategy != "no"
        if not control.should_save:
            control.should_training_stop = True
            if self.session is not None:
                self._close()

    def _close(self) -> None:
        # A schedule-free optimizer rewrites the weights in ``eval``. Call it before closing, so
        # that the model ends with the last commit. Accelerate and DeepSpeed wrap the optimizer,
        # and the wrapper of accelerate 0.33 raises in ``eval`` if the optimizer has none.
        optimizer = getattr(self._trainer.optimizer, "optimizer", self._trainer.optimizer)
        if not hasattr(optimizer, "eval"):
            optimizer = getattr(optimizer, "optimizer", None)
        if optimizer is not None and hasattr(optimizer, "eval"):
            optimizer.eval()
        state = self._trainer.state
        is_asked = self._stop_postponed or self._trainer.control.should_training_stop
        stopped_early = is_asked and state.global_step < state.max_steps
        self._member.close(stopped_early=stopped_early)

    # The trainer's methods

    def _attach(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loss = None
        self._saved_at = -1
        self._own_epoch = 0.0
        self._is_batch_uncounted = False
        self._stop_postponed = False
        # Put this callback after the others, so that it sees their requests to stop, but before
        # those that print. Make a new list, because the trainer is iterating over the old one.
        trainer.callback_handler.callbacks = sorted(
            trainer.callback_handler.callbacks,
            key=lambda callback: (type(callback) in PRINTERS, callback is self),
        )
        wrappers: dict[str, Method] = {
            "get_batch_samples": self._get_batch_samples,
            "training_step": self._training_step,
            "compute_loss": self._compute_loss,
            "log": self._log,
            "evaluate": self._evaluate,
            "_save_checkpoint": self._save_checkpoint,
        }
        for name, wrapper in wrappers.items():
            method = getattr(trainer, name)
            if name in vars(trainer):
                self._wrapped.callback(setattr, trainer, name, method)
            else:
                self._wrapped.callback(vars(trainer).pop, name, None)
            setattr(trainer, name, update_wrapper(partial(wrapper, method), method))

    def _detach(self) -> None:
        self._trainer = None
        self._feed = None
        self._iterators = None
        self._run_epochs = None
        self._fractions = None
        self._checkpoints = None
        self._wrapped.close()
        self._member.abandon()

    def _get_batch_samples(self, method: Method, batches: Any, *args: Any, **kwargs: Any) -> Any:
        """Read dealt data from the feed. A resumed trainer's own iterator would discard some."""
        if self._feed is not None and self._feed.is_dealt and self.session is not None:
            if self._iterators is None or self._iterators[0] is not batches:
                self._iterators = batches, self._feed.epoch()
            batches = self._iterators[1]
        try:
            return method(batches, *args, **kwargs)
        except BaseException as error:
            self._abandon(error)
            raise

    def _abandon(self, error: BaseException) -> None:
        """Leave the run: the trainer does not notify callbacks of exceptions."""
        self._member.abandon(error)
        self._detach()

    def _training_step(
        self, method: Method, model: Any, inputs: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Count a micro-batch, and add its share of the step's loss."""
        try:
            # A trainer that generates completions gets a list of prompts here. It builds the batch
            # later, so counting must wait.
            self._is_batch_uncounted = not isinstance(inputs, Mapping)
            if not self._is_batch_uncounted:
                self._member.count(inputs, self._feed)
            loss = method(model, inputs, *args, **kwargs)
            self._count_late(inputs)
        except BaseException as error:
            self._abandon(error)
            raise
        self._loss = loss.detach() if self._loss is None else self._loss + loss.detach()
        return loss

    def _compute_loss(
        self, method: Method, model: Any, inputs: Any, *args: Any, **kwargs: Any
    ) -> Any:
        self._count_late(inputs)
        return method(model, inputs, *args, **kwargs)

    def _count_late(self, inputs: object) -> None:
        if self._is_batch_uncounted:
            self._is_batch_uncounted = False
            self._member.count(inputs, self._feed)

    def _log(self, method: Method, logs: dict[str, float], *args: Any, **kwargs: Any) -> Any:
        """Add the run's metrics to the trainer's logs, before any logger gets them."""
        metrics = self._member.metrics() if "loss" in logs or "train_loss" in logs else {}
        logs.update(metrics)
        result = method(logs, *args, **kwargs)
        logs.update(metrics)  # ``train`` returns this dict, which ``on_log`` has shortened
        return result

    def _evaluate(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Evaluate until a signal comes. All metrics are then NaN, which is never the best."""
        self._has_checked_weights = False
        if self._may_break_off:  # one of several data sets
            return method(*args, **kwargs)
        self._may_break_off = True
        try:
            return method(*args, **kwargs)
        except _Preempted:
            self._save_and_leave(self._trainer.args, self._trainer.state, self._trainer.control)
            return defaultdict[str, float](lambda: math.nan)
        finally:
            self._may_break_off = False

    def _save_checkpoint(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Add the callback's files to the checkpoint."""
        trainer = self._trainer
        self._saved_at = trainer.state.global_step
        if self._checkpoints is not None:
            self._checkpoints.before_saving()
        result = method(*args, **kwargs)
        if trainer.control.should_training_stop and not self.stop_signal:
            # If the session is still open, ``enable_jit_checkpoint`` is saving after SIGTERM.
            # There is no time to wait for rounds.
            self._member.abandon()
        return result


def _plan_of(args: Any, state: Any, *, has_skipped: bool) -> Plan:
    """Read the trainer's plan. Its loop ``has_skipped`` the steps of a checkpoint that it loaded.

    Its numbers may be NumPy's.
    """
    batch_size = state.train_batch_size if args.auto_find_batch_size else args.train_batch_size
    return Plan(
        steps=int(state.max_steps),
        batch_size=int(batch_size),
        accumulation=int(args.gradient_accumulation_steps),
        done=state.global_step if has_skipped else 0,
    )


def _bars(trainer: Any) -> list[Any]:
    """The trainer's callbacks that draw a progress bar in a terminal."""
    callbacks = trainer.callback_handler.callbacks
    return [callback for callback in callbacks if type(callback) is ProgressCallback]


def _scheduler_owner(trainer: Any) -> Any:
    """The object that steps its ``lr_scheduler``: the trainer, or DeepSpeed's engine."""
    if trainer.is_deepspeed_enabled and trainer.model_wrapped.lr_scheduler is not None:
        return trainer.model_wrapped
    return trainer


def _restore_scheduler(owner: Any) -> None:
    """Put the original scheduler back, unless a new one was made after an exception."""
    if isinstance(owner.lr_scheduler, RunSchedule):
        owner.lr_scheduler = owner.lr_scheduler.scheduler


def _sharing(trainer: Any) -> int:
    """The number of ranks that get the same batch, by tensor and context parallelism."""
    if (sizes := getattr(trainer.accelerator, "parallelism_config", None)) is not None:
        return sizes.tp_size * sizes.cp_size
    plugin = getattr(trainer.accelerator.state, "torch_tp_plugin", None)  # older Accelerate
    return 1 if plugin is None else plugin.tp_size


@cache
def offer_checkpoints() -> None:
    """Wrap ``Trainer.train``, so that a callback may take over the checkpoint that it gets.

    The trainer plans its loop by that checkpoint before any event. One without our callback is
    not affected.
    """
    method = Trainer.train

    @wraps(method)
    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        choice = args[0] if args else kwargs.get("resume_from_checkpoint")
        callbacks = trainer.callback_handler.callbacks
        ours = (callback for callback in callbacks if isinstance(callback, GradientMailCallback))
        if not any(callback._takes_over(trainer, choice) for callback in ours):  # noqa: SLF001
            return method(trainer, *args, **kwargs)
        if args:
            return method(trainer, None, *args[1:], **kwargs)
        return method(trainer, **kwargs | {"resume_from_checkpoint": None})

    Trainer.train = train  # type: ignore[method-assign, bad-assignment]
