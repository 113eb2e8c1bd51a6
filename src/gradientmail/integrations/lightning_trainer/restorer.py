"""Restores the node-local parts of a Lightning checkpoint, in ``on_fit_start``.

A ``ModelCheckpoint`` may save only weights, or only when its metric improves. So the node also
keeps *notes* beside its checkpoints: the current state of its schedulers, and of its
``EarlyStopping`` and ``ModelCheckpoint`` callbacks.
"""

from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

from gradientmail.backend.torch.shards import is_sharded, local, piece_of
from gradientmail.features.admission.jobs import Job, Settings
from gradientmail.features.admission.settings import declared_by, flattened, settings_of
from gradientmail.integrations.common.changes import StateChanges
from gradientmail.integrations.common.origin import CheckpointOrigin
from gradientmail.integrations.common.partial_restore import (
    NOT_INTACT,
    SHARDED,
    ResumeReport,
    intact,
    is_intact,
    load_optimizer,
    rates_in,
    set_rates,
)
from gradientmail.integrations.common.weights import seem_equal
from gradientmail.integrations.lightning_trainer import internals
from gradientmail.session.loop.settings import (
    model_settings,
    optimizer_layout,
    optimizer_settings,
    schedule_settings,
)
from gradientmail.upgrade import checkpoints as upgrade

type Checkpoint = dict[str, Any]

STATE_KEY = "GradientMailCallback"
"""The start of the key under which a checkpoint's ``callbacks`` hold the session's state."""
CLIPPING = ("gradient_clip_val", "gradient_clip_algorithm")


def callback_settings(trainer: Any) -> Settings:
    """Return the callbacks' states before any checkpoint. These may include settings."""
    found: Settings = {}
    for callback in trainer.callbacks:
        if callback not in internals.savers(trainer):
            with suppress(Exception):  # it may have no state before its ``setup``
                found |= flattened(callback.state_key, callback.state_dict())
    return found


def job_at_setup(trainer: Any, module: Any) -> Job:
    """Describe what is known of the job before the trainer has its optimizers and its data."""
    # No list can name the arguments of every module, so all count as the script's own.
    declared = dict.fromkeys([*declared_by(type(module)), *module.hparams_initial], False)
    settings = settings_of("hparams", module.hparams, declared)
    clipping = {name: getattr(trainer, name) or None for name in CLIPPING}
    settings |= settings_of("trainer", clipping, dict.fromkeys(CLIPPING, True))
    has_steps = trainer.max_steps > 0
    return Job(epochs=0 if has_steps else max(trainer.max_epochs or 0, 0), settings=settings)


class LightningRestorer(ResumeReport):
    """Restores the optimizers, schedulers, callbacks and counters from a Lightning checkpoint.

    It skips each part whose settings the script has changed since. Used on all ranks.
    """

    def __init__(self, trainer: Any, model: Any, callbacks: Settings) -> None:
        """``model`` is the exchanged module."""
        self._trainer = trainer
        self._schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        module = trainer.lightning_module
        job = job_at_setup(trainer, module)
        common = optimizer_settings(trainer.optimizers, is_fresh=True) | model_settings(model)
        common |= job.settings
        common |= schedule_settings(self._schedulers)
        local = callbacks | optimizer_layout(trainer.optimizers)
        common["schedulers"] = str([type(scheduler).__name__ for scheduler in self._schedulers])
        for number, scheduler in enumerate(self._schedulers):
            local |= flattened(f"scheduler.{number}", scheduler.state_dict())
        self.job = replace(job, settings=common)
        settings = trainer.strategy.broadcast(common | local)
        super().__init__(settings)
        self.tensors = StateChanges(module.state_dict)
        self.has_counters = False
        """Whether the trainer's loop counters were restored from the checkpoint."""

    def notes(self) -> Checkpoint:
        """Return the notes, under the keys of a checkpoint."""
        trainer = self._trainer
        rates = [rates_in(optimizer.param_groups) for optimizer in trainer.optimizers]
        groups = [[{"lr": rate and float(rate)} for rate in each] for each in rates]
        return {
            "callbacks": {other.state_key: other.state_dict() for other in self._noted()},
            "lr_schedulers": [each.scheduler.state_dict() for each in trainer.lr_scheduler_configs],
            "optimizer_states": [{"param_groups": each} for each in groups],
        }

    def _noted(self) -> list[Any]:
        return [*internals.savers(self._trainer), *self._trainer.early_stopping_callbacks]

    def restore(self, mapped: Checkpoint, origin: CheckpointOrigin, *, is_dealt: bool) -> None:
        """Restore each part that still applies of a whole checkpoint from ``map_safely``."""
        trainer = self._trainer
        obstacle = self.change(origin, "optimizer", "adapter")
        if not trainer.strategy.lightning_restore_optimizer:
            obstacle = SHARDED
        checkpoint = mapped if obstacle else _in_memory(mapped)
        load = partial(self._load_optimizers, checkpoint)
        if not self.attempt("optimizer", load, unless=obstacle):
            # the loop restarts, so that hooks that change the optimizer in some epoch run again
            self._restore_module(checkpoint, origin, is_mapped=checkpoint is mapped)
            self.restore_noted_callbacks(checkpoint, origin)
            return
        self.restore_schedulers(checkpoint, origin)
        for owner in (trainer.precision_plugin, trainer.datamodule):
            if (name := type(owner).__qualname__) in checkpoint:
                self.attempt(name, partial(_load_state, owner, checkpoint[name]))
        self.attempt("step count", partial(self._load_loop, checkpoint, origin, is_dealt=is_dealt))
        # The script's hooks may load a whole model, as weight averaging does, and so undo an edit.
        # They run in Lightning's order, since the module's may prepare it for its state.
        edit = trainer.strategy.broadcast(self._find_edit(checkpoint, origin))
        readable = {key: value for key, value in checkpoint.items() if is_intact(value)}
        hook = partial(trainer.lightning_module.on_load_checkpoint, readable)
        self.attempt("hooks", hook, unless=edit)
        self._restore_module(checkpoint | readable, origin, is_mapped=False)
        self.restore_noted_callbacks(checkpoint, origin)
        self.attempt(
            "callbacks", partial(self._load_callbacks, checkpoint, readable, origin), unless=edit
        )

    def _find_edit(self, checkpoint: Checkpoint, origin: CheckpointOrigin) -> str:
        """Name a tensor that differs from the checkpoint's although training has not changed it."""
        module = self._trainer.lightning_module
        frozen = [(name, own) for name, own in module.named_parameters() if not own.requires_grad]
        saved = checkpoint.get("state_dict", {})
        untrained = saved.keys() - upgrade.trained_entries(origin.trained, saved)
        for name, own in (*frozen, *module.named_buffers()):
            if name in untrained and not seem_equal(saved[name], own):
                return f"{name} has changed"
        return ""

    def _restore_module(
        self, checkpoint: Checkpoint, origin: CheckpointOrigin, *, is_mapped: bool
    ) -> None:
        """Restore the entries of the module's ``state_dict`` that training has changed.

        The run's weights replace its parameters when the node joins. Until then the script's hooks
        see those of the checkpoint, and may copy them into a moving average.
        """
        saved = checkpoint.get("state_dict", {})
        names = saved.keys() & upgrade.trained_entries(origin.trained, saved)
        entries = {name: saved[name] for name in names if is_intact(saved[name])}
        for name in names - entries.keys():
            self.skip(name, NOT_INTACT)
        if entries:
            self.attempt("module state", partial(self._load_module, entries, is_mapped=is_mapped))

    def _load_module(self, entries: dict[str, Any], *, is_mapped: bool) -> None:
        module = self._trainer.lightning_module
        state = module.state_dict()  # a layer may expect all of its entries, and their version
        parameters = dict(module.named_parameters(remove_duplicate=False))
        for name, value in entries.items():
            if is_sharded(own := state.get(name)):
                local(own).copy_(piece_of(name, own).of(value))
            elif is_mapped and name not in parameters:  # the module may keep it without a copy
                state[name] = deepcopy(value)
            else:
                state[name] = value
        try:
            module.load_state_dict(state, strict=False)
        except RuntimeError as error:  # it has loaded all entries whose shapes still match
            self.skip("a part of the module state", error)

    def restore_noted_callbacks(self, saved: Checkpoint, origin: CheckpointOrigin) -> None:
        """Restore best scores and early stopping's wait count, from a checkpoint or the notes."""
        for callback in self._noted():
            if state := saved.get("callbacks", {}).get(callback.state_key):
                change = ""
                if callback in self._trainer.early_stopping_callbacks:
                    state = state | {"patience": callback.patience}
                    change = self.change(origin, "optimizer", "adapter")
                load = partial(_load_state, callback, deepcopy(state))
                self.attempt(type(callback).__name__, load, unless=change)

    def restore_schedulers(self, saved: Checkpoint, origin: CheckpointOrigin) -> None:
        """Restore the schedulers and the learning rates from a checkpoint or the notes."""
        if self._schedulers:
            change = self.change(origin, "optimizer", "scheduler")
            self.attempt("scheduler", partial(self._load_schedulers, saved), unless=change)

    def _load_optimizers(self, checkpoint: Checkpoint) -> None:
        scheduled = [scheduler.optimizer for scheduler in self._schedulers]
        states = checkpoint["optimizer_states"]
        for optimizer, state in zip(self._trainer.optimizers, states, strict=True):
            load_optimizer(optimizer, state, is_scheduled=optimizer in scheduled)

    def _load_schedulers(self, saved: Checkpoint) -> None:
        rates = intact([rates_in(state["param_groups"]) for state in saved["optimizer_states"]])
        for scheduler, state in zip(self._schedulers, intact(saved["lr_schedulers"]), strict=True):
            scheduler.load_state_dict(state)
        for optimizer, own in zip(self._trainer.optimizers, rates, strict=True):
            set_rates(optimizer, own)

    def _load_loop(
        self, checkpoint: Checkpoint, origin: CheckpointOrigin, *, is_dealt: bool
    ) -> None:
        is_at_end = checkpoint["global_step"] >= origin.planned_steps
        if is_at_end or internals.is_at_limit(self._trainer, checkpoint):
            raise ValueError("it is at the trainer's limit")
        state = checkpoint["loops"]["fit_loop"]
        if is_dealt:  # the run has the data position, and the loaders' states may no longer fit
            state = state | {"state_dict": dict[str, Any]()}
        self._trainer.fit_loop.load_state_dict(intact(state))
        self.has_counters = True

    def _load_callbacks(
        self, checkpoint: Checkpoint, readable: Checkpoint, origin: CheckpointOrigin
    ) -> None:
        """Restore the callbacks that have no notes. Their hooks get the ``readable`` parts."""
        trainer = self._trainer
        module = trainer.lightning_module
        for callback in trainer.callbacks:
            if callback in self._noted() or internals.is_a(callback, "Timer"):
                continue  # ``max_time`` holds for each start
            if change := self.change(origin, f"{callback.state_key}."):
                self.skip(type(callback).__name__, change)
                continue
            callback.on_load_checkpoint(trainer, module, readable)
            if state := checkpoint["callbacks"].get(callback.state_key):
                _load_state(callback, state)


def _in_memory(mapped: Checkpoint) -> Checkpoint:
    """Copy a checkpoint from its file, because optimizers and hooks may keep its tensors.

    The session's state stays there. It is as large as the model, and is only copied from.
    """
    states = mapped.get("callbacks", {}).items()
    return deepcopy(
        mapped, {id(state): state for key, state in states if key.startswith(STATE_KEY)}
    )


def _load_state(owner: Any, state: object) -> None:
    owner.load_state_dict(intact(state))
