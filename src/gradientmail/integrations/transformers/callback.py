"""A callback for the ``Trainer`` of transformers, and for TRL's trainers.

A callback is not given the batches, the loss of a step, or the checkpoint that training resumes
from. ``Trainer`` also calls its own loggers before a user's callbacks. So this callback finds the
trainer that calls it, and wraps six of the trainer's methods during training. If the trainer's
constructor gets the callback, it also wraps ``train``. Logging, saving and pushing go on after
training, so those are wrapped in their classes.
"""

import weakref
from contextlib import ExitStack
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any

from transformers import PrinterCallback, ProgressCallback, Trainer, TrainerCallback
from transformers.trainer_callback import CallbackHandler

from gradientmail.backend.torch.zero import check_config
from gradientmail.events.spelling import as_user_writes
from gradientmail.integrations.common.counting import Count
from gradientmail.integrations.common.options import CallbackOptions
from gradientmail.integrations.common.planned_session import TotalSamples
from gradientmail.integrations.common.run_position import RUN_SAMPLES, RUN_STEP
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.integrations.common.wrapping import Method, wrap
from gradientmail.integrations.transformers import curves, hub, internals, saving
from gradientmail.integrations.transformers.checkpoints import (
    TransformersCheckpoints,
    checkpoint_to_load_manually,
)
from gradientmail.integrations.transformers.model_files import store_model_files
from gradientmail.integrations.transformers.saved import Saved, ask
from gradientmail.integrations.transformers.train_call import TrainCall, whole_job
from gradientmail.mailbox.base import Mailbox
from gradientmail.session.launch import Launch, exit_unless_expected
from gradientmail.session.session import Session
from gradientmail.upgrade import checkpoints as upgrade
from gradientmail.utils.tracebacks import PlainRefusals

PRINTERS = (PrinterCallback, ProgressCallback)


class GradientMailCallback(TrainerCallback):
    """Makes a ``Trainer``, with all its processes, one node of the run in ``mailbox``.

    It leaves the run after the last step, before the trainer evaluates and saves. The last
    checkpoint therefore holds the latest merged weights, and is ranked by their metrics when the
    trainer chooses the best checkpoint. After a ``stop_on`` signal, the trainer saves before the
    node leaves.

    Args:
        mailbox: a folder, ``s3://bucket/prefix``, or a store. Default: the address of
            ``gradientmail run``.
        total_samples: the length of a new run. With ``"trainer"``, the nodes split the steps that
            the creator's trainer would make alone. A number is in the unit of ``count``.
        count: how to count a batch, unless ``total_samples`` is ``"trainer"``. ``"auto"`` counts
            labelled tokens if the batch has them, else samples. ``"samples"`` always counts
            samples. A function gets the batch and returns its count.
        deal: as in ``Session.batches``. Data is sharded only if the run has a length.
        resume: whether to restore the optimizer and the best metric from this node's newest
            checkpoint, if the script names none.
        sweep: whether each training gets a run of its own below ``mailbox``: ``trial-0``,
            ``trial-1``, and so on.
        model_files: whether the run keeps the model's configuration and tokenizer, for
            ``gradientmail export``.
        manage_outputs: whether the loggers get the run's step and totals, nodes that share a
            folder keep each other's files intact, and only the main node pushes to the Hub.
        options: passed to ``Session``, such as ``config`` or ``learner_id``.

    """

    _trainer_session: TrainerSession | None = None
    """Manages the session of the latest call of ``train``."""
    _training: TrainCall | None = None
    _state: weakref.ref[Any] | None = None
    """The ``TrainerState`` of that call, if the callback manages its outputs."""
    _stores_files = True
    _current: CallbackOptions | None = None
    """The options of the ``train`` call that is under way."""
    _requested: Saved | None = None
    """The script's checkpoint, if the callback must load it instead of the trainer."""
    _spare_epochs = 0

    def __init__(
        self,
        mailbox: Mailbox | str | Path | None = None,
        *,
        total_samples: TotalSamples = None,
        count: Count = "auto",
        deal: bool | str = True,
        resume: bool = True,
        sweep: bool = False,
        model_files: bool = True,
        manage_outputs: bool = True,
        **options: Any,
    ) -> None:
        self._arguments = CallbackOptions.checked(
            mailbox,
            count,
            total_samples,
            options,
            deal=deal,
            resume=resume,
            sweep=sweep,
            manage_outputs=manage_outputs,
        )
        self._stores_files = Launch.inherited().choice("model_files", model_files, default=True)
        offer_checkpoints()

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, which has not joined."""
        return vars(self) | {"_trainer_session": None, "_training": None, "_state": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(upgrade.pickled_callback(state, CallbackOptions))

    @property
    def session(self) -> Session | None:
        """The open session; None before and after training."""
        return self._trainer_session.session if self._trainer_session else None

    @property
    def is_main(self) -> bool:
        """``Session.is_main``, during and after training. It is False before."""
        return self._trainer_session is not None and self._trainer_session.is_main

    @property
    def stop_signal(self) -> int | None:
        """The ``stop_on`` signal that ended the last ``train`` call, if any."""
        return self._trainer_session.stop_signal if self._trainer_session else None

    @property
    def is_stopped(self) -> bool:
        """Whether ``gradientmail stop`` ended the last ``train`` call."""
        return self._trainer_session is not None and self._trainer_session.is_stopped

    # The trainer's events

    def _train(self, method: Method, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        """Call ``Trainer.train``, withholding a checkpoint that the callback must load itself."""
        choice = args[0] if args else kwargs.get("resume_from_checkpoint")
        self._current = self._arguments
        if saved := checkpoint_to_load_manually(trainer, self._current, choice):
            self._requested = saved
            if args:
                args = (None, *args[1:])
            else:
                kwargs["resume_from_checkpoint"] = None
        try:
            with ExitStack() as undo:
                curves.separate_logs(trainer, self._current, undo)
                wrap(trainer, "set_initial_training_values", self._with_spare_epoch, undo)
                return method(trainer, *args, **kwargs)
        except KeyboardInterrupt:
            if (
                self._trainer_session is not None
            ):  # the script may still close an open session itself
                self._trainer_session.keep_steps()
            raise
        finally:
            self._current = None

    def _with_spare_epoch(self, method: Method, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """Let the trainer's loop have one more epoch, in case that the run loses steps."""
        epochs, *others = method(*args, **kwargs)
        self._spare_epochs = 1
        return epochs + 1, *others

    def on_init_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Refuse a configuration of DeepSpeed before the trainer builds its engine."""
        if args.deepspeed_plugin is not None:
            check_config(args.deepspeed_plugin.deepspeed_config, args.world_size)

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Resume, unless the trainer has loaded a checkpoint, and join the run."""
        if self._training is not None:  # an exception has ended it
            self._training.detach()
        trainer, checkpoint = internals.calling_trainer(Trainer)
        internals.check(trainer)
        arguments = self._current or self._arguments
        if arguments.trial is None:  # a trainer that tries again stays in its trial
            arguments = arguments.for_training(ask, partial(whole_job, trainer, arguments.deal))
        if self._current is not None:
            self._current = arguments
        if state.is_hyper_param_search and arguments.sweep is None:
            raise ValueError(
                "the trials of a hyperparameter search would all train one run. To give each its "
                + as_user_writes("own, pass sweep=True")
            )
        requested = self._requested
        self._requested = None
        spare_epochs = self._spare_epochs
        self._spare_epochs = 0
        state.num_train_epochs -= spare_epochs
        loaded = None if checkpoint is None else Path(checkpoint)
        undo = ExitStack()
        undo.callback(setattr, self, "_training", None)
        try:
            checkpoints = TransformersCheckpoints(trainer, arguments, undo, loaded, requested)
            training = TrainCall(trainer, arguments, checkpoints, undo)
            training.spare_epochs = spare_epochs
            training.follow_run(kwargs["train_dataloader"])
            if self._stores_files:
                store_model_files(trainer, training.trainer_session)
        except BaseException:
            undo.close()
            raise
        self._training = training
        self._trainer_session = training.trainer_session
        if arguments.manage_outputs:
            _wrap_outputs()
            self._state = weakref.ref(state)
            hub.tell_of_pushes(trainer)
        # Put this callback after the others, so that it sees their requests to stop, but before
        # those that print. Make a new list, because the trainer is iterating over the old one.
        trainer.callback_handler.callbacks = sorted(
            trainer.callback_handler.callbacks,
            key=lambda callback: (type(callback) in PRINTERS, callback is self),
        )

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Count the optimizer step; after the last one, leave the run."""
        if self._training is not None:
            self._training.end_step(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Leave the run if training ends here unexpectedly, as when the data runs out."""
        if self._training is not None:
            self._training.end_epoch(args, state, control)

    def on_prediction_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """After a signal, abort the evaluation."""
        if self._training is not None:
            self._training.check_evaluation(args)

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Store the evaluation's results in the run."""
        if self._training is not None:
            self._training.log_evaluation(kwargs.get("metrics") or {})
            self._training.check_stop(args, state, control)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """After a signal, leave the run now that the checkpoint is saved."""
        if self._training is not None:
            self._training.check_stop(args, state, control)

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Shorten the line that is printed next."""
        # ``evaluate`` also returns this dict, and a hyperparameter search adds up its entries.
        for name in (RUN_STEP, RUN_SAMPLES):
            kwargs["logs"].pop(name, None)
        if self._training is not None:
            self._training.shorten(kwargs["logs"])
            self._training.check_stop(args, state, control)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Undo the changes to the trainer. If the job has failed, raise its error."""
        if (training := self._training) is not None:
            training.end()
            if training.trainer_session.failure is not None:
                raise training.trainer_session.failure
            exit_unless_expected(self.stop_signal, self._arguments.session.get("stop_on", ()))


@cache
def offer_checkpoints() -> None:
    """Wrap ``Trainer.train``, so that our callback can intercept ``resume_from_checkpoint``.

    The trainer plans its loop from that checkpoint before it calls any callback. A trainer without
    our callback is not affected.
    """
    method = Trainer.train

    @PlainRefusals()
    @wraps(method)
    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, GradientMailCallback):
                return callback._train(method, trainer, *args, **kwargs)  # noqa: SLF001
        return method(trainer, *args, **kwargs)

    Trainer.train = train  # type: ignore[method-assign, bad-assignment]


def _managing(callbacks: list[Any], state: Any) -> TrainerSession | None:
    """Return the session that manages the outputs of the training with this ``state``, if any."""
    for callback in callbacks:
        if isinstance(callback, GradientMailCallback) and (trained := callback._state):  # noqa: SLF001
            return callback._trainer_session if trained() is state else None  # noqa: SLF001
    return None


@cache
def _wrap_outputs() -> None:
    """Wrap the methods that log, save and push. A trainer without our callback is not affected."""
    log_method = CallbackHandler.on_log

    @wraps(log_method)
    def on_log(self: Any, args: Any, state: Any, control: Any, logs: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            if session := _managing(self.callbacks, state):
                position = session.run_position
                stack.enter_context(curves.as_of_run(position, self.callbacks, state, logs))
            return log_method(self, args, state, control, logs, **kwargs)

    CallbackHandler.on_log = on_log  # type: ignore[method-assign, bad-assignment]
    _manage("push_to_hub", hub.push)
    _manage("save_model", saving.save_model)
    _manage("save_metrics", saving.save_figures)
    _manage("save_state", saving.save_figures)


def _manage(name: str, wrapper: Method) -> None:
    """Let a method of ``Trainer`` go through ``wrapper``, if a session manages the outputs."""
    method = getattr(Trainer, name)

    @wraps(method)
    def managed(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if session := _managing(trainer.callback_handler.callbacks, trainer.state):
            return wrapper(method, trainer, session, *args, **kwargs)
        return method(trainer, *args, **kwargs)

    setattr(Trainer, name, managed)
