"""Restores the node-local parts of a Lightning checkpoint, in ``on_fit_start``.

A ``ModelCheckpoint`` may save only weights, or only when its metric improves. So the node also
keeps *notes* beside its checkpoints: the current state of schedulers, early stopping and savers.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from gradientmail.integrations.common.jobs import Job, Settings
from gradientmail.integrations.common.origin import CheckpointOrigin
from gradientmail.integrations.common.restoring import (
    SHARDED,
    Restoration,
    intact,
    is_intact,
    load_optimizer,
    rates_in,
    set_rates,
)
from gradientmail.integrations.common.settings import (
    flattened,
    model_settings,
    optimizer_digest,
    optimizer_layout,
    optimizer_settings,
    state_digest,
)
from gradientmail.integrations.common.weights import LocalTensors, base_weights
from gradientmail.integrations.lightning_trainer import internals

type Checkpoint = dict[str, Any]


def callback_settings(trainer: Any) -> Settings:
    """Return the callbacks' states before any checkpoint. These may include settings."""
    found: Settings = {}
    for callback in trainer.callbacks:
        if callback not in internals.savers(trainer):
            with suppress(Exception):  # it may have no state before its ``setup``
                found |= flattened(callback.state_key, callback.state_dict())
    return found


class LightningResuming(Restoration):
    """Reads the script's settings, and restores the parts that still match. Used on all ranks."""

    def __init__(self, trainer: Any, model: Any, callbacks: Settings, *, is_fresh: bool) -> None:
        """``model`` is the exchanged module. ``is_fresh`` means that it has not trained yet."""
        self._trainer = trainer
        self._schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        module = trainer.lightning_module
        shared = optimizer_settings(trainer.optimizers, is_fresh=True) | model_settings(model)
        shared |= flattened("hparams", _floats_in(module.hparams))
        local = callbacks | optimizer_layout(trainer.optimizers)
        shared["schedulers"] = str([type(scheduler).__name__ for scheduler in self._schedulers])
        for number, scheduler in enumerate(self._schedulers):
            shared |= flattened(f"scheduler.{number}", _floats_in(scheduler.state_dict()))
            local |= flattened(f"scheduler.{number}", scheduler.state_dict())
        weights = base_weights(model, is_fresh=is_fresh)
        self.job = Job(optimizer_digest(trainer.optimizers), shared, weights)
        settings = trainer.strategy.broadcast(shared | local)
        super().__init__(settings, state_digest(trainer.optimizers))
        self.tensors = LocalTensors(module, model)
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

    def restore(self, checkpoint: Checkpoint, origin: CheckpointOrigin, *, is_dealt: bool) -> None:
        """Restore each part of a whole checkpoint that still applies."""
        trainer = self._trainer
        if self.tensors.inherit(origin.trained):
            self.attempt("buffers", lambda: self.tensors.restore(checkpoint["state_dict"]))
        self.restore_noted_callbacks(checkpoint, origin)
        obstacle = self.change(origin, "optimizer", "adapter")
        if not trainer.strategy.lightning_restore_optimizer:
            obstacle = SHARDED
        load = partial(self._load_optimizers, checkpoint)
        if not self.attempt("optimizer", load, unless=obstacle):
            # the loop restarts, so that hooks that change the optimizer in some epoch run again
            return
        self.restore_schedulers(checkpoint, origin)
        for owner in (trainer.precision_plugin, trainer.datamodule):
            if (name := type(owner).__qualname__) in checkpoint:
                self.attempt(name, partial(_load_state, owner, checkpoint[name]))
        self.attempt("step count", partial(self._load_loop, checkpoint, origin, is_dealt=is_dealt))
        self.attempt("callbacks", partial(self._load_callbacks, checkpoint, origin))

    def restore_noted_callbacks(self, saved: Checkpoint, origin: CheckpointOrigin) -> None:
        """Restore best scores and early stopping's wait count, from a checkpoint or the notes."""
        for callback in self._noted():
            if state := saved.get("callbacks", {}).get(callback.state_key):
                change = ""
                if callback in self._trainer.early_stopping_callbacks:
                    state = state | {"patience": callback.patience}
                    change = self.change(origin, "optimizer", "adapter")
                load = partial(_load_state, callback, state)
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

    def _load_callbacks(self, checkpoint: Checkpoint, origin: CheckpointOrigin) -> None:
        """Call the script's hooks. They may load a whole model, as weight averaging does."""
        trainer = self._trainer
        module = trainer.lightning_module
        if edited := trainer.strategy.broadcast(self.tensors.edited(checkpoint["state_dict"])):
            raise ValueError(f"{edited[0]} has changed")
        readable = {key: value for key, value in checkpoint.items() if is_intact(value)}
        module.on_load_checkpoint(readable)
        for callback in trainer.callbacks:
            if callback in self._noted() or internals.is_a(callback, "Timer"):
                continue  # ``max_time`` holds for each start
            if change := self.change(origin, f"{callback.state_key}."):
                self.skip(type(callback).__name__, change)
                continue
            callback.on_load_checkpoint(trainer, module, readable)
            if state := checkpoint["callbacks"].get(callback.state_key):
                _load_state(callback, state)


def _load_state(owner: Any, state: object) -> None:
    owner.load_state_dict(intact(state))


def _floats_in(values: Mapping[str, Any]) -> dict[str, float]:
    """Select the floats from −1 to 1. Other numbers count steps or devices, and vary by node."""
    floats = {name: value for name, value in values.items() if isinstance(value, float)}
    return {name: value for name, value in floats.items() if abs(value) <= 1}
