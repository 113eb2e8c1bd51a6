"""The hooks that the callbacks for ``lightning`` and ``pytorch_lightning`` share."""

import math
import weakref
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from multiprocessing.context import get_spawning_popen
from pathlib import Path
from typing import Any

from torch import Tensor

from gradientmail.backend.torch.zero import check_config
from gradientmail.data.loaders import checked_deal
from gradientmail.integrations.common.counting import Count
from gradientmail.integrations.common.length import TotalSamples
from gradientmail.integrations.common.membership import Membership
from gradientmail.integrations.lightning_trainer import internals
from gradientmail.integrations.lightning_trainer import run as lightning_run
from gradientmail.integrations.lightning_trainer.checkpoints import Checkpoints
from gradientmail.integrations.lightning_trainer.data import (
    Loaders,
    Stream,
    WrappingStreams,
    release_streams,
)
from gradientmail.integrations.lightning_trainer.epochs import LightningEpochs
from gradientmail.loops.schedules import RunSchedule, rate_of
from gradientmail.mailbox.base import Mailbox
from gradientmail.session.session import Session

REFUSED_STRATEGIES = {
    "fsdp": "GradientMailCallback does not work with FSDPStrategy (FSDP1), whose shards look like "
    "whole tensors. Use DDP, or fully_shard (FSDP2) with "
    "ModelParallelStrategy(data_parallel_size=<all GPUs>, tensor_parallel_size=1)",
}


class LightningHooks:
    """A Lightning callback without the base class, which differs between the packages."""

    _trainer: weakref.ref[Any] | None = None
    """The trainer that has called ``setup`` last."""
    _schedules: tuple[RunSchedule, ...] = ()
    _epochs: LightningEpochs | None = None
    _is_fresh = True
    """Whether the training has begun at step 0."""
    _progress = 0.0
    """The run's progress when the last session closed."""
    _was_finished = False
    """Whether the run had ended before this node joined."""
    _is_validated = False
    """Whether the training has ended with a validation of the commit."""
    _deal: bool | str = True
    _loaders: Loaders | None = None
    _wrapping: WrappingStreams | None = None
    _checkpoints: Checkpoints | None = None
    _preempted_at: int | None = None
    """The step that was saved after a signal. It is not saved again: a kill may come any time."""
    _common_batches = 0
    """How many more batches of this validation all ranks have."""
    _metrics_before: dict[str, Any] | None = None
    """The trainer's metrics when this validation began."""

    def __init__(
        self,
        mailbox: Mailbox | str | Path,
        *,
        total_samples: TotalSamples = None,
        count: Count = "auto",
        submodule: str | None = "",
        deal: bool | str = True,
        **options: Any,
    ) -> None:
        """Keep the arguments; the node joins when the training starts.

        Args:
            mailbox: where the run is: a folder, ``s3://bucket/prefix``, or a store.
            total_samples: the length of a new run. With ``"trainer"``, the nodes share the steps
                that the creator's trainer would make alone. A number is in the unit of ``count``.
            count: how to count a batch, unless ``total_samples`` is ``"trainer"``. ``"auto"``
                counts labelled tokens if the batch has them, else samples. ``"samples"`` always
                counts samples. A function gets the batch and returns its count.
            submodule: the attribute of the ``LightningModule`` that is the run's model, such as
                ``"model"``. Default: the whole module.
            deal: as in ``Session.batches``. Only a run with a length deals the data.
            options: passed to ``Session``.

        """
        if not isinstance(submodule, str | None):
            raise TypeError(
                'submodule must be the name of an attribute, such as "model", not a '
                f"{type(submodule).__name__}; leave it out to exchange the whole module"
            )
        self._member = Membership(mailbox, count, total_samples, options)
        self._submodule = submodule or ""
        self._deal = checked_deal(deal)
        self._state: dict[str, Any] = {}
        """The session's state while no session is open: before joining, or after an exception."""
        self._losses: list[Any] = []
        self._global_step = 0
        self._stepped = False
        self._undo: ExitStack | None = None
        """Takes back what a training has changed in the trainer."""
        self._has_trained = False
        self._outdated = frozenset[int]()
        """The ``id`` of each ``ModelCheckpoint`` that saved the last step before the commit."""

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, which takes no part in a training that is under way.

        A running trainer sends one to each spawned worker of a data module. A worker needs no
        options, so a lambda among them must not keep it from starting.
        """
        unset = ("_undo", "_loaders", "_wrapping", "_checkpoints", "_trainer", "_metrics_before")
        idle: dict[str, Any] = dict.fromkeys(unset)
        state = vars(self) | idle | {"_schedules": (), "_epochs": None, "_losses": []}
        trainer = None if self._trainer is None else self._trainer()
        if trainer and trainer.state.status == "running" and get_spawning_popen() is not None:
            state["_member"] = Membership.stripped()
        return state

    @property
    def state_key(self) -> str:
        """The callback's name in checkpoints; each submodule may have a run of its own."""
        return f"GradientMailCallback {self._submodule}".rstrip()

    @property
    def session(self) -> Session | None:
        """The open session; None before and after the training."""
        return self._member.session

    @property
    def stop_signal(self) -> int | None:
        """The signal of ``stop_on`` that has ended the last training, if any."""
        return self._member.stop_signal

    @property
    def progress(self) -> float:
        """The run's progress, 0 to 1, for any hook. It is 0 before joining, or without a length."""
        return self._progress if self.session is None else self.session.progress or 0.0

    @staticmethod
    def stream(loader: Iterable[Any]) -> Iterable[Any]:
        """Wrap the loader of a stream. The callback does that by itself, so this is optional."""
        return Stream(loader)

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Forget the state of an earlier call. The trainer loads its checkpoint after this."""
        self._state = dict[str, Any]()
        if stage == "fit":
            self._check_strategy(trainer)
        self._trainer = weakref.ref(trainer)
        if stage == "fit" and not trainer.fast_dev_run:
            self._member.shield_workers()  # they start before ``on_train_start``
            self._stop_wrapping()
            if self._deal:
                self._wrapping = WrappingStreams(trainer, self)
            self._close_checkpoints()
            self._checkpoints = Checkpoints(trainer, pl_module, self._member)

    def _check_strategy(self, trainer: Any) -> None:
        """Refuse a strategy before ``configure_model`` builds a large model."""
        name = getattr(trainer.strategy, "strategy_name", "")
        if name in REFUSED_STRATEGIES:
            raise ValueError(REFUSED_STRATEGIES[name])
        if uses_deepspeed(trainer):
            if self._submodule:
                raise ValueError("DeepSpeed's engine is exchanged whole: leave submodule out")
            check_config(trainer.strategy.config, trainer.world_size)

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Note where the checkpoint comes from."""
        if self._checkpoints is not None:
            self._checkpoints.see_loaded(checkpoint)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Name the run and the node in the checkpoint."""
        if self._checkpoints is not None:
            self._checkpoints.note_origin(checkpoint)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """Resume from the node's newest checkpoint, unless the script has chosen one."""
        if self._checkpoints is not None:
            self._checkpoints.resume()

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Leave the trainer as it was, also if no training has begun."""
        self._stop_wrapping()
        self._close_checkpoints()

    def _close_checkpoints(self) -> None:
        if self._checkpoints is not None:
            self._checkpoints.close()
            self._checkpoints = None

    def _stop_wrapping(self) -> None:
        if self._wrapping is not None:
            self._wrapping.withdraw()
            self._wrapping = None

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Join the run, except in a ``fast_dev_run``, which must leave no trace."""
        if trainer.fast_dev_run:
            return
        self._losses.clear()
        self._outdated = frozenset[int]()
        self._has_trained = False
        self._is_validated = False
        self._global_step = trainer.global_step
        self._preempted_at = None
        model = pl_module.get_submodule(self._submodule)
        if uses_deepspeed(trainer):
            model = trainer.strategy.deepspeed_engine
        mesh = pl_module.device_mesh
        is_parallel = "tensor_parallel" in (getattr(mesh, "mesh_dim_names", None) or ())
        sharing = mesh["tensor_parallel"].size() if is_parallel else 1
        plan = lightning_run.plan_of(trainer)
        beside = {"": pl_module}
        checkpoints = self._checkpoints
        optimizer = "" if checkpoints is None else checkpoints.job
        self._member.join(
            model,
            plan,
            ranks=trainer.world_size,
            sharing=sharing,
            beside=beside,
            optimizer=optimizer,
        )
        self._member.shows_progress = trainer.progress_bar_callback is not None
        state = self._state
        self._state = dict[str, Any]()
        has_state = trainer.strategy.broadcast(bool(state))  # with ZeRO 3, only the first rank has
        if has_state and not (checkpoints and checkpoints.has_stale_state()):
            self._member.restore(state)
        if checkpoints is not None and self._member.position is not None:
            checkpoints.begin_saving(plan)
        _put_timer_first_if_needed(trainer)
        undo = ExitStack()
        self._undo = undo
        # ``global_step`` misses the steps of ``optimizers(use_pl_optimizer=False)``.
        for optimizer in filter(internals.has_step_hooks, trainer.optimizers):
            undo.callback(optimizer.register_step_post_hook(self._note_step).remove)
        for optimizer in trainer.optimizers:
            self._member.scale_rates(optimizer, undo)
        self._is_fresh = trainer.global_step == 0
        self._was_finished = self._member.stopping
        self._follow_run(trainer, undo)

    def _follow_run(self, trainer: Any, undo: ExitStack) -> None:
        """If the run has a length, let it decide the data, the epochs and the learning rate."""
        session = self.session
        position = self._member.position
        if session is None or position is None:
            self._stop_wrapping()
            release_streams(trainer)
            return
        if self._wrapping is not None:
            self._wrapping.holds_back = False
        self._loaders = Loaders(trainer, session, self._deal)
        undo.callback(self._loaders.close)
        # Data that is not dealt would begin again after a shortened epoch, and its end would never
        # be read. A stream without a length ends its pass with the run's anyway.
        is_dealt = all(feed.is_dealt for feed in self._loaders.feeds)
        if is_dealt and math.isfinite(trainer.num_training_batches):
            self._epochs = LightningEpochs(trainer, position)
            undo.callback(self._epochs.restore_interval)
        self._schedules = tuple(lightning_run.take_schedules(trainer, session, position, undo))

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        """Go on to the run's epoch, and deal its data."""
        if self.session is None or self._loaders is None:
            return
        if self._epochs is not None:
            self._epochs.skip_missed_epochs(self)
        self._loaders.begin_epoch()

    def on_train_batch_start(
        self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int
    ) -> None:
        """End the epoch with this batch if that completes the run's pass."""
        if self._epochs is not None:
            self._epochs.begin_batch(batch_idx)

    def _note_step(self, *_: object) -> None:
        self._stepped = True

    def _unhook(self) -> None:
        self._stepped = False
        self._schedules = ()
        self._epochs = None
        self._loaders = None
        self._stop_wrapping()
        if self._undo is not None:
            self._undo.close()

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Count the batch. If any optimizer has stepped, count a step too.

        After the last batch, leave the run.
        """
        if (session := self.session) is None:
            return
        self._has_trained = True
        if self._loaders is not None:
            self._loaders.count_batch()
        if batch is not None:
            self._member.count(batch, self._loaders.feeds[0] if self._loaders else None)
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor):
            self._losses.append(loss.detach().float().mean())
        elif isinstance(loss, int | float):
            self._losses.append(loss)
        if self._stepped or trainer.global_step != self._global_step:
            self._stepped = False
            self._global_step = trainer.global_step
            self._step(trainer)
            self._save_if_preempted(trainer)
        if internals.is_last_batch(trainer):
            self._close(trainer)  # before the last validation, and before ModelCheckpoint saves
            if self._undo is not None and not self.stop_signal:
                lightning_run.validate_now(trainer, self._undo)
                if trainer.is_global_zero and self._epochs is None and not self._was_finished:
                    lightning_run.tell_of_epochs(trainer, session)

    def _step(self, trainer: Any) -> None:
        losses = self._losses
        self._losses = list[Any]()
        # Lightning has divided each loss by ``accumulate_grad_batches``.
        scale = trainer.accumulate_grad_batches / max(len(losses), 1)
        self._member.step(sum(losses) * scale if losses else None)
        in_use = [config.scheduler for config in trainer.lr_scheduler_configs]
        for schedule in self._schedules:
            if schedule.scheduler in in_use:  # a callback may replace it, as for weight averaging
                schedule.follow()
        if self._is_fresh and trainer.lr_scheduler_configs and not self._schedules:
            rate = rate_of(trainer.lr_scheduler_configs[0].scheduler.optimizer)
            self._member.see_rate(rate)
        if self._member.stopping:
            trainer.should_stop = True
        every = trainer.log_every_n_steps
        if every and (internals.logging_step(trainer) + 1) % every == 0:
            self._log(trainer)

    def _log(self, trainer: Any) -> None:
        if not trainer.is_global_zero:
            return
        for logger in trainer.loggers:
            logger.log_metrics(self._member.metrics(), step=internals.logging_step(trainer))

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        """Agree on the batches after which to check for a signal: ranks may have unequal shares."""
        self._is_validated = self.session is None and not self.stop_signal
        self._metrics_before = dict(trainer.callback_metrics)
        if self._member.awaits_signal:
            own = sum(trainer.num_val_batches)
            known = own if math.isfinite(own) else 0
            self._common_batches = -self._member.maximum(-known, pl_module.device)

    def on_validation_batch_start(
        self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int, dataloader_idx: int = 0
    ) -> None:
        """Note whose weights are validated. Other callbacks have swapped theirs in by now."""
        if batch_idx == 0:
            self._member.check_evaluated_weights()

    def on_validation_batch_end(self, trainer: Any, pl_module: Any, *_: Any, **__: Any) -> None:
        """After a signal, save now. The validation goes on, as other callbacks need its metrics."""
        self._common_batches -= 1
        if self._member.awaits_signal and (trainer.world_size == 1 or self._common_batches >= 0):
            self._member.check_signal(pl_module.device)
            self._save_if_preempted(trainer)

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        """Pass on what this validation has logged."""
        before = self._metrics_before or {}
        after = trainer.callback_metrics
        logged = {name: value for name, value in after.items() if value is not before.get(name)}
        self._member.log_evaluation(logged)

    def _save_if_preempted(self, trainer: Any) -> None:
        if self.stop_signal and self._preempted_at is None:
            self._preempted_at = trainer.global_step
            trainer.should_stop = True
            for saver in internals.savers(trainer):
                if not internals.has_saved(trainer, saver):
                    internals.save_now(trainer, saver)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Save a broken-off epoch before the hooks of its end change anything: they run again."""
        if self._epochs is not None:
            self._epochs.end_epoch()
        if self.stop_signal and internals.is_inside_epoch(trainer):  # the epoch is to go on
            self._save(trainer, internals.savers(trainer), resume_at="batch")
            return
        # A saver by epochs that has saved this step did so before the epoch, and will not save now.
        inside = [
            saver
            for saver in internals.savers(trainer)
            if internals.saves_inside_epochs(trainer, saver) or internals.has_saved(trainer, saver)
        ]
        awaits_metric = any(
            saver.monitor for saver in internals.savers(trainer) if saver not in inside
        )
        if awaits_metric and self.session is not None:
            return  # a file that is chosen by a metric must first get the measured parameters
        if inside and internals.is_inside_epoch(trainer) and not trainer.fast_dev_run:
            self._close(trainer)
            self._save(trainer, inside, resume_at="epoch")
        elif inside and internals.has_stopped_by_skipping(trainer):
            # The schedulers have counted this epoch, so only the older file can begin it again.
            self._close(trainer)
            self._outdated -= {
                id(saver) for saver in inside if not internals.saves_inside_epochs(trainer, saver)
            }

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Leave the run if the session is still open; save the commit as the last checkpoint."""
        if trainer.fast_dev_run:
            return
        self._unhook()
        self._close(trainer)
        self._member.abandon()  # later validations may be those of any model
        self._log(trainer)
        self._save(trainer, internals.savers(trainer))
        if self._is_validated:
            for saver in internals.savers(trainer):
                internals.save_if_best(trainer, saver)

    def _close(self, trainer: Any) -> None:
        if (session := self.session) is not None:
            self._member.close(stopped_early=trainer.should_stop)
            self._progress = session.progress or 0.0
            self._outdated = frozenset(
                id(saver)
                for saver in internals.savers(trainer)
                if internals.has_saved(trainer, saver)
            )

    def _save(self, trainer: Any, savers: list[Any], resume_at: internals.ResumeAt = None) -> None:
        if not self._has_trained or self._preempted_at == trainer.global_step:
            return
        for saver in savers:
            if id(saver) in self._outdated or not internals.has_saved(trainer, saver):
                internals.save_last(trainer, saver, resume_at)
                self._outdated -= {id(saver)}

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Leave the run at once. Keep the session's state if a checkpoint will be saved now."""
        self._unhook()
        wanted = any(map(_saves_on_exception, trainer.checkpoint_callbacks))
        try:
            if wanted and trainer.world_size == 1:  # other ranks may never come here
                with suppress(ValueError):  # the model has changed; its checkpoint is still wanted
                    self._state = self.state_dict()
        finally:
            self._member.abandon(exception)
            if not wanted:
                self._close_checkpoints()

    def state_dict(self) -> dict[str, Any]:
        """The session's state, which the trainer puts into its checkpoints."""
        return self._member.state() or self._state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Keep a checkpoint's state until the session is open."""
        self._state = state_dict


def uses_deepspeed(trainer: Any) -> bool:
    """Whether the trainer's strategy has a ``config`` of DeepSpeed, and will build its engine."""
    return getattr(trainer.strategy, "strategy_name", "") == "deepspeed"


def _put_timer_first_if_needed(trainer: Any) -> None:
    """With both kinds of savers, make the callback know the last batch of ``max_time`` as such.

    Otherwise it could not close before the epoch's end. The trainer is going through the old list,
    so the timer still starts after the joining.
    """
    inside = [internals.saves_inside_epochs(trainer, saver) for saver in internals.savers(trainer)]
    if any(inside) and not all(inside):
        trainer.callbacks = sorted(trainer.callbacks, key=lambda other: not _is_a(other, "Timer"))


def _is_a(callback: object, name: str) -> bool:
    """Like ``isinstance``, for a class of either package."""
    packages = ("lightning.", "pytorch_lightning.")
    kinds = type(callback).__mro__
    return any(kind.__name__ == name and kind.__module__.startswith(packages) for kind in kinds)


def _saves_on_exception(saver: Any) -> bool:
    return _is_a(saver, "OnExceptionCheckpoint") or getattr(saver, "save_on_exception", False)
