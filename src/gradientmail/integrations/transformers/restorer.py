"""Restores the node-local parts of a transformers checkpoint into a running trainer."""

import operator
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import gather_object, load_fsdp_optimizer
from safetensors import safe_open
from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers.trainer import OPTIMIZER_NAME, OPTIMIZER_NAME_BIN, SCALER_NAME, SCHEDULER_NAME
from transformers.trainer_callback import EarlyStoppingCallback, ExportableState

from gradientmail.backend.torch.shards import stored
from gradientmail.features.admission.jobs import Job, Settings
from gradientmail.features.admission.settings import changes, flattened
from gradientmail.integrations.common.changes import StateChanges
from gradientmail.integrations.common.partial_restore import (
    NOT_ON_ALL_RANKS,
    SHARDED,
    ResumeReport,
    intact,
    load_optimizer,
    map_safely,
    rates_in,
    read_safely,
    set_rates,
)
from gradientmail.integrations.transformers import internals
from gradientmail.integrations.transformers.description import job_of
from gradientmail.integrations.transformers.saved import BEST, Saved, ask, has_best
from gradientmail.session.loop.settings import (
    optimizer_layout,
    optimizer_settings,
)
from gradientmail.upgrade import checkpoints as upgrade

COUNTS = ("global_step", "epoch", "log_history", "total_flos", "num_input_tokens_seen")
"""The fields of ``TrainerState`` that a checkpoint restores. The others describe the plan."""


class TransformersRestorer(ResumeReport):
    """Restores the optimizer, scheduler, callbacks and counters from a transformers checkpoint.

    It skips each part whose settings the script has changed since. Used on all ranks.
    """

    def __init__(self, trainer: Any, *, is_fresh: bool) -> None:
        """``is_fresh`` means that the model and the optimizer have not been trained yet."""
        self._trainer = trainer
        self.job: Job = ask(partial(job_of, trainer))
        settings = self.job.settings | ask(partial(_local_settings, trainer, is_fresh=is_fresh))
        super().__init__(settings)
        self.tensors = StateChanges(partial(_local_tensors, trainer.model))
        self._rates: list[Any] = []
        """The learning rates in the checkpoint's optimizer."""

    def restore(self, saved: Saved, *, is_requested: bool) -> None:
        """Restore each part that still applies. ``is_requested`` means the script chose it."""
        trainer = self._trainer
        path = saved.path
        change = partial(self.change, saved.origin)
        self.attempt("step count", partial(self._load_counts, saved))
        load = partial(self._load_optimizer, saved, is_requested=is_requested)
        if self.attempt("optimizer", load, unless=change("optimizer", "adapter")):
            load = partial(self._load_scheduler, path)
            self.attempt("scheduler", load, unless=change("schedule"))
            if trainer.accelerator.scaler is not None:
                self.attempt("loss scale", partial(self._load_scaler, path))
        self._restore_tensors(saved)
        other_metric = change("best", "adapter")  # old adapter weights mean another model now
        if saved.state.get("best_metric") is not None:
            self.attempt("best metric", partial(self._load_best, saved), unless=other_metric)
        for callback in trainer.callback_handler.callbacks:  # the patience of early stopping, say
            if isinstance(callback, ExportableState):
                load = partial(_load_callback, callback, saved)
                obstacle = other_metric or change("optimizer")
                self.attempt(type(callback).__name__, load, unless=obstacle)

    def _restore_tensors(self, saved: Saved) -> None:
        tensors = _local_tensors(self._trainer.model)
        trained = upgrade.trained_entries(saved.origin.trained, tensors)
        tensors = {name: tensors[name] for name in trained if name in tensors}
        if tensors:
            self.attempt("buffers", partial(_load_tensors, saved.path, tensors))

    def _load_counts(self, saved: Saved) -> None:
        vars(self._trainer.state).update({name: saved.state[name] for name in COUNTS})
        internals.reset_log_baselines(self._trainer)

    def _load_optimizer(self, saved: Saved, *, is_requested: bool) -> None:
        trainer = self._trainer
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
            self._load_sharded_optimizer(saved, is_requested=is_requested)
        else:
            state = _read_on_all_ranks(saved.path / OPTIMIZER_NAME, trainer.args)
            load_optimizer(trainer.optimizer, state, is_scheduled=True)
            self._rates = rates_in(state["param_groups"])

    def _load_sharded_optimizer(self, saved: Saved, *, is_requested: bool) -> None:
        """Load a sharded optimizer. Formats that bypass ``weights_only`` need ``is_requested``."""
        trainer = self._trainer
        whole = saved.path / OPTIMIZER_NAME_BIN  # of FSDP's full state dict
        if ask(whole.exists):
            if problem := ask(partial(_find_problem, whole)):  # only the first rank loads it
                raise ValueError(problem)
        elif not is_requested:
            raise ValueError(SHARDED)
        elif saved.origin.ranks != trainer.args.world_size:
            raise ValueError("the number of ranks has changed")
        own_rates = rates_in(trainer.optimizer.param_groups)
        path = str(saved.path)
        if trainer.is_deepspeed_enabled:
            options = {"load_module_strict": False, "load_lr_scheduler_states": False}
            if trainer.model_wrapped.load_checkpoint(path, **options)[0] is None:
                raise ValueError("not in the checkpoint")
        else:
            plugin = trainer.accelerator.state.fsdp_plugin
            load_fsdp_optimizer(plugin, trainer.accelerator, trainer.optimizer, trainer.model, path)
        self._rates = rates_in(trainer.optimizer.param_groups)
        set_rates(trainer.optimizer, own_rates)

    def _load_scheduler(self, path: Path) -> None:
        state, rates = intact((read_safely(path / SCHEDULER_NAME), self._rates))
        self._trainer.lr_scheduler.load_state_dict(state)
        set_rates(self._trainer.optimizer, rates)

    def _load_scaler(self, path: Path) -> None:
        self._trainer.accelerator.scaler.load_state_dict(intact(read_safely(path / SCALER_NAME)))

    def _load_best(self, saved: Saved) -> None:
        if not has_best(saved.state):
            raise ValueError("its checkpoint is gone")
        for path in Path(saved.state["best_model_checkpoint"]).glob("*.safetensors"):
            safe_open(path, "pt")  # a damaged file would make the trainer fail at its very end
        vars(self._trainer.state).update({name: saved.state[name] for name in BEST})


def early_stopping_of(trainer: Any) -> Settings:
    """Return the settings that decide when the trainer stops early; empty if it never does."""
    args = trainer.args
    stopping = {
        "metric": str((args.metric_for_best_model, args.greater_is_better)),
        "arguments": str([stopper.state()["args"] for stopper in stoppers_of(trainer)]),
    }
    return stopping if stoppers_of(trainer) else {}


def stoppers_of(trainer: Any) -> list[EarlyStoppingCallback]:
    """Return the trainer's callbacks for early stopping."""
    callbacks = trainer.callback_handler.callbacks
    return [callback for callback in callbacks if isinstance(callback, EarlyStoppingCallback)]


def _local_settings(trainer: Any, *, is_fresh: bool) -> Settings:
    """Return what a checkpoint depends on, but may differ between the nodes of one job."""
    scheduler = trainer.lr_scheduler
    settings = optimizer_layout([trainer.optimizer])
    settings |= optimizer_settings([trainer.optimizer], is_fresh=is_fresh)
    settings["scheduler"] = type(scheduler).__name__
    if is_fresh:
        settings |= flattened("scheduler", getattr(scheduler, "__dict__", None))
    if not isinstance(scheduler, ReduceLROnPlateau):
        settings["scheduler.max_steps"] = str(trainer.state.max_steps)
    settings["best.metric"] = str(trainer.args.metric_for_best_model).removeprefix("eval_")
    settings["best.greater_is_better"] = str(trainer.args.greater_is_better)
    settings["best.eval_examples"] = str(operator.length_hint(trainer.eval_dataset))
    return settings


def _load_callback(callback: Any, saved: Saved) -> None:
    exported = saved.state["stateful_callbacks"][type(callback).__name__]
    arguments = flattened("args", callback.state().get("args"))
    if changed := changes(arguments, flattened("args", exported.get("args"))):
        raise ValueError(changed[0])
    vars(callback).update(exported.get("attributes", {}))


def _find_problem(path: Path) -> str:
    """Say why ``weights_only`` cannot load the file, if so, without reading its tensors."""
    try:
        intact(map_safely(path))
    except Exception as error:  # a damaged file may raise anything
        return str(error) or type(error).__name__
    return ""


def _read_on_all_ranks(path: Path, args: Any) -> Any:
    """Raise on all ranks if any cannot read the file: their optimizers must stay equal.

    As in transformers, several ranks load it onto their devices, so that the host holds no copies.
    """
    device = args.device if args.world_size > 1 and args.device.type != "cpu" else "cpu"
    state = None
    try:
        state = read_safely(path, device)
    finally:
        is_everywhere = all(gather_object([state is not None]))
    if not is_everywhere:
        raise ValueError(NOT_ON_ALL_RANKS)
    return state


def _local_tensors(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the frozen parameters and the buffers. Unlike ``state_dict``, it needs one rank."""
    frozen = {name: tensor for name, tensor in model.named_parameters() if not tensor.requires_grad}
    return frozen | dict(model.named_buffers())


def _load_tensors(folder: Path, tensors: dict[str, torch.Tensor]) -> None:
    """Copy into ``tensors`` from a checkpoint. Raises ``ValueError`` if it has none of them."""
    is_found = False
    for name, value in _saved_tensors(folder, tensors):
        own = stored(tensors[name])
        if own.shape == value.shape:
            own.detach().copy_(value)
            is_found = True
    if not is_found:
        raise ValueError("not in the checkpoint")


def _saved_tensors(folder: Path, names: Collection[str]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield those of the named tensors that the checkpoint's model files have, one at a time."""
    paths = list(folder.glob("model*.safetensors"))
    for path in paths:
        with safe_open(path, "pt") as file:
            yield from ((name, file.get_tensor(name)) for name in set(names) & set(file.keys()))
    for path in () if paths else folder.glob("pytorch_model*.bin"):
        yield from ((name, value) for name, value in map_safely(path).items() if name in names)
