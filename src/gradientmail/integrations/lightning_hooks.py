"""The hooks that the callbacks for ``lightning`` and ``pytorch_lightning`` share."""

import weakref
from collections.abc import Iterator, Mapping
from contextlib import suppress
from multiprocessing.context import get_spawning_popen
from pathlib import Path
from typing import Any

from torch import Tensor

from gradientmail.events.base import shown_names
from gradientmail.events.reporting import logger
from gradientmail.integrations.counting import Count
from gradientmail.integrations.lightning_saving import (
    has_stopped_by_skipping,
    is_inside_epoch,
    save_last,
    saves_inside_epochs,
)
from gradientmail.integrations.membership import NO_DEEPSPEED, Membership
from gradientmail.mailbox.base import Mailbox
from gradientmail.session import Session

OUTSIDE = (
    "the optimizer trains %s, outside the callback's submodule: each node trains its own, and "
    "align does not load them. To exchange them, leave out submodule="
)
REPLACED = (
    "the optimizer trains %s, which were not in the submodule when the training began: the run "
    "does not exchange them. Replace or extend the submodule before fit, or in setup"
)
LATE = (
    "an optimizer has stepped after the node left the run, at the last batch that fit had planned. "
    "Such steps reach no round, so the model and its checkpoints differ from the commit. Step "
    "inside training_step, and raise max_epochs or max_steps before that batch"
)


class LightningHooks:
    """A Lightning callback without the base class, which differs between the packages."""

    _trainer: weakref.ref[Any] | None = None
    """The trainer that has called ``setup`` last."""
    _has_trained = False
    _outdated = frozenset[int]()
    """The ``id`` of each ``ModelCheckpoint`` that saved the last step before the commit came."""

    def __init__(
        self,
        mailbox: Mailbox | str | Path,
        *,
        count: Count = "auto",
        submodule: str | None = "",
        **options: Any,
    ) -> None:
        """Keep the arguments; the node joins when the training starts.

        Args:
            mailbox: where the run is: a folder, ``s3://bucket/prefix``, or a store.
            count: how to count a batch. ``"auto"`` counts labelled tokens if the batch has them,
                else samples. ``"samples"`` always counts samples. A function gets the batch and
                returns its count.
            submodule: the attribute of the ``LightningModule`` that is the run's model, such as
                ``"model"``. Default: the whole module.
            options: passed to ``Session``. If ``algorithm`` is not given, a new run is created
                with ``flush_on_close=True``.

        """
        if not isinstance(submodule, str | None):
            raise TypeError(
                'submodule must be the name of an attribute, such as "model", not a '
                f"{type(submodule).__name__}; leave it out to exchange the whole module"
            )
        self._member = Membership(mailbox, count, options)
        self._submodule = submodule or ""
        self._state: dict[str, Any] = {}
        """The session's state while no session is open: before joining, or after an exception."""
        self._losses: list[Any] = []
        self._global_step = 0
        self._stepped = False
        self._hooks: list[Any] = []
        self._covered = set[int]()
        """The ``id`` of each parameter of the session's model, and of each one warned of."""
        self._trained = set[int]()
        self._has_looked = self._has_warned = False

    def __getstate__(self) -> dict[str, Any]:
        """A copy takes no part in a training that is under way.

        A running trainer sends one to each spawned worker of a data module. A worker needs no
        options, so a lambda among them must not keep it from starting.
        """
        state: dict[str, Any] = vars(self) | {"_hooks": [], "_losses": [], "_trainer": None}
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

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Forget the state of an earlier call. The trainer loads its checkpoint after this."""
        self._state = dict[str, Any]()
        if stage == "fit" and getattr(trainer.strategy, "strategy_name", "") == "deepspeed":
            raise ValueError(NO_DEEPSPEED)
        self._trainer = weakref.ref(trainer)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Join the run, except in a ``fast_dev_run``, which must leave no trace."""
        if trainer.fast_dev_run:
            return
        self._losses.clear()
        self._trained.clear()
        self._outdated, self._has_trained = frozenset[int](), False
        self._global_step, self._has_warned = trainer.global_step, False
        model = pl_module.get_submodule(self._submodule)
        self._member.join(model, ranks=trainer.world_size)
        self._covered, self._has_looked = set(map(id, model.parameters())), False
        state, self._state = self._state, dict[str, Any]()
        if state:
            self._member.restore(state)
        _put_timer_first_if_needed(trainer)
        # ``global_step`` misses the steps of ``optimizers(use_pl_optimizer=False)``.
        self._hooks = [
            optimizer.register_step_post_hook(self._note_step)
            for optimizer in trainer.optimizers
            if hasattr(optimizer, "_optimizer_step_post_hooks")  # wrappers often lack step hooks
        ]

    def _note_step(self, optimizer: Any, *_: object) -> None:
        self._stepped = True
        if self._submodule:  # now, since the loop may clear the gradients before its batch ends
            self._trained |= {id(one) for one in _parameters(optimizer) if one.grad is not None}

    def _unhook(self) -> None:
        self._stepped = False
        while self._hooks:
            self._hooks.pop().remove()

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Count the batch. If any optimizer has stepped, count a step too.

        After the last batch, leave the run.
        """
        if self.session is None:
            self._warn_if_late(trainer)
            return
        self._has_trained = True
        if batch is not None:
            self._member.count(batch)
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor):
            self._losses.append(loss.detach().float().mean())
        elif isinstance(loss, int | float):
            self._losses.append(loss)
        if self._stepped or trainer.global_step != self._global_step:
            self._stepped, self._global_step = False, trainer.global_step
            self._step(trainer)
            if not self._has_looked or trainer.is_last_batch or _is_last_batch(trainer):
                self._warn_of_uncovered(trainer, pl_module)
        if _is_last_batch(trainer):
            self._close(trainer)  # before the last validation, and before ModelCheckpoint saves

    def _step(self, trainer: Any) -> None:
        losses, self._losses = self._losses, list[Any]()
        # Lightning has divided each loss by ``accumulate_grad_batches``.
        scale = trainer.accumulate_grad_batches / max(len(losses), 1)
        self._member.step(sum(losses) * scale if losses else None)
        if self._member.stopping:
            trainer.should_stop = True
        every = trainer.log_every_n_steps
        if every and (_logging_step(trainer) + 1) % every == 0:
            self._log(trainer)

    def _warn_if_late(self, trainer: Any) -> None:
        """Warn once of steps that were made after the session was closed."""
        has_stepped = self._stepped or trainer.global_step != self._global_step
        if (
            has_stepped
            and trainer.is_global_zero
            and not (self._has_warned or trainer.fast_dev_run)
        ):
            self._has_warned = True
            logger.warning(LATE)

    def _warn_of_uncovered(self, trainer: Any, pl_module: Any) -> None:
        """Name the parameters that an optimizer has trained, and that no callback exchanges."""
        self._has_looked = True
        callbacks = [one for one in trainer.callbacks if isinstance(one, LightningHooks)]
        if (
            trainer.is_global_zero
            and callbacks[:1] == [self]
            and all(x._submodule for x in callbacks)
        ):
            covered = set[int]().union(*(one._covered for one in callbacks))
            left = (self._trained - covered) | {
                id(one)
                for optimizer in trainer.optimizers
                for one in _parameters(optimizer)
                if id(one) not in covered and _was_trained(one, optimizer)
            }
            self._covered |= left
            names = [name for name, one in pl_module.named_parameters() if id(one) in left]
            inside = tuple(f"{one._submodule}." for one in callbacks)
            for text, is_inside in ((OUTSIDE, False), (REPLACED, True)):
                if named := [name for name in names if name.startswith(inside) == is_inside]:
                    logger.warning(text, shown_names(named))

    def _log(self, trainer: Any) -> None:
        for one in trainer.loggers if trainer.is_global_zero else ():
            one.log_metrics(self._member.metrics(), step=_logging_step(trainer))

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Save a broken-off epoch before the hooks of its end change anything: they run again."""
        # A saver by epochs that has saved this step did so before the epoch, and will not save now.
        inside = [
            one
            for one in _savers(trainer)
            if saves_inside_epochs(trainer, one) or _has_saved(trainer, one)
        ]
        measures = any(one.monitor for one in _savers(trainer) if one not in inside)
        if measures and self.session is not None:
            return  # a file that is chosen by a metric must first get the measured parameters
        if inside and is_inside_epoch(trainer) and not trainer.fast_dev_run:
            self._close(trainer)
            self._save(trainer, inside, before_epoch=True)
        elif inside and has_stopped_by_skipping(trainer):
            # The schedulers have counted this epoch, so only the older file can begin it again.
            self._close(trainer)
            self._outdated -= {id(one) for one in inside if not saves_inside_epochs(trainer, one)}

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Leave the run if the session is still open; save the commit as the last checkpoint."""
        if trainer.fast_dev_run:
            return
        if self.session is None:
            self._warn_if_late(trainer)
        self._unhook()
        self._warn_of_uncovered(trainer, pl_module)
        self._close(trainer)
        self._log(trainer)
        self._save(trainer, _savers(trainer))

    def _close(self, trainer: Any) -> None:
        if self.session is not None:
            self._member.close()
            self._outdated = frozenset(
                id(one) for one in _savers(trainer) if _has_saved(trainer, one)
            )

    def _save(self, trainer: Any, savers: list[Any], *, before_epoch: bool = False) -> None:
        for saver in savers if self._has_trained else ():
            if id(saver) in self._outdated or not _has_saved(trainer, saver):
                save_last(trainer, saver, before_epoch=before_epoch)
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

    def state_dict(self) -> dict[str, Any]:
        """The session's state, which the trainer puts into its checkpoints."""
        return self._member.state() or self._state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Keep a checkpoint's state until the session is open."""
        self._state = state_dict


def _savers(trainer: Any) -> list[Any]:
    return [one for one in trainer.checkpoint_callbacks if hasattr(one, "_last_global_step_saved")]


def _put_timer_first_if_needed(trainer: Any) -> None:
    """With both kinds of savers, make the callback know the last batch of ``max_time`` as such.

    Otherwise it could not close before the epoch's end. The trainer is going through the old list,
    so the timer still starts after the joining.
    """
    if {saves_inside_epochs(trainer, one) for one in _savers(trainer)} == {True, False}:
        trainer.callbacks = sorted(trainer.callbacks, key=lambda one: not _is_a(one, "Timer"))


def _has_saved(trainer: Any, saver: Any) -> bool:
    return saver._last_global_step_saved == trainer.global_step


def _parameters(optimizer: Any) -> Iterator[Tensor]:
    return (one for group in optimizer.param_groups for one in group["params"])


def _was_trained(parameter: Tensor, optimizer: Any) -> bool:
    """Whether it has a gradient, or is trainable and has state from a step of the optimizer."""
    state = getattr(optimizer, "state", {}).get(parameter)
    has_stepped = parameter.requires_grad and state and state.get("step", 1)
    return parameter.grad is not None or bool(has_stepped)


def _is_a(callback: object, name: str) -> bool:
    """Like ``isinstance``, for a class of either package."""
    packages = ("lightning.", "pytorch_lightning.")
    kinds = type(callback).__mro__
    return any(kind.__name__ == name and kind.__module__.startswith(packages) for kind in kinds)


def _saves_on_exception(saver: Any) -> bool:
    return _is_a(saver, "OnExceptionCheckpoint") or getattr(saver, "save_on_exception", False)


def _logging_step(trainer: Any) -> int:
    """The step that Lightning's loggers use.

    It differs from ``global_step``, which adds up the steps of all optimizers.
    """
    return trainer.fit_loop.epoch_loop._batches_that_stepped


def _is_last_batch(trainer: Any) -> bool:
    if 0 <= trainer.max_steps <= trainer.global_step:
        return True
    if trainer.should_stop and trainer.fit_loop._can_stop_early:
        return True
    last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    return last_epoch and trainer.fit_loop.epoch_loop._num_ready_batches_reached()
