"""Reads the settings of optimizers and models, to compare them between starts of a script."""

import sys
from functools import partial
from typing import Any

from torch import nn
from torch.optim import lr_scheduler

from gradientmail.backend.torch.shards import whole_shape
from gradientmail.exchange.jobs import Settings
from gradientmail.session.data.contents import digest
from gradientmail.session.job.settings import shared
from gradientmail.session.loop.rates import innermost

LENGTHS = {
    lr_scheduler.ConstantLR: "total_iters",
    lr_scheduler.CosineAnnealingLR: "T_max",
    lr_scheduler.CosineAnnealingWarmRestarts: "T_0",
    lr_scheduler.LinearLR: "total_iters",
    lr_scheduler.OneCycleLR: "total_steps",
    lr_scheduler.PolynomialLR: "total_iters",
    lr_scheduler.StepLR: "step_size",
}
"""The argument that gives each of PyTorch's schedulers its length."""


def optimizer_settings(optimizers: list[Any], *, is_fresh: bool) -> Settings:
    """Return the script's settings. Unless ``is_fresh``, omit those that training may change."""
    found: Settings = {}
    for number, optimizer in enumerate(map(innermost, optimizers)):
        name = f"optimizer.{number}"
        found[name] = type(optimizer).__name__
        found |= shared(name, getattr(optimizer, "defaults", None))
        for index, group in enumerate(optimizer.param_groups):
            values = {**group, "params": None} if is_fresh else {}
            values["lr"] = group.get("initial_lr", values.get("lr"))
            values["weight_decay"] = group.get("weight_decay")
            found |= shared(f"{name}.group.{index}", values)
    return found


def lasting_settings(optimizers: list[Any]) -> Settings:
    """Return the settings that neither a checkpoint nor a schedule of the script's own changes."""
    found = optimizer_settings(optimizers, is_fresh=False)
    scheduled = [name for name in found if ".group." in name and name.endswith(".weight_decay")]
    return {name: value for name, value in found.items() if name not in scheduled}


def settings_in_use(optimizers: list[Any]) -> Settings:
    """Return the values in each optimizer's first group, under the names of its defaults."""
    found: Settings = {}
    for number, optimizer in enumerate(map(innermost, optimizers)):
        for group in optimizer.param_groups[:1]:
            values = {**group, "params": None, "lr": group.get("initial_lr", group.get("lr"))}
            found |= shared(f"optimizer.{number}", values)
    return found


def schedule_settings(schedulers: list[Any]) -> Settings:
    """Return the lengths of the schedulers, as far as they show them."""
    found: Settings = {}
    for number, scheduler in enumerate(schedulers):
        kinds = (kind for kind in LENGTHS if isinstance(scheduler, kind))
        values = {LENGTHS[kind]: getattr(scheduler, LENGTHS[kind], None) for kind in kinds}
        if isinstance(scheduler, lr_scheduler.MultiStepLR):
            values["milestones"] = sorted(scheduler.milestones)
        if isinstance(scheduler, lr_scheduler.LambdaLR):
            for function in scheduler.lr_lambdas:
                values |= function.keywords if isinstance(function, partial) else {}
        found |= shared(f"scheduler.{number}", values)
    return found


def optimizer_layout(optimizers: list[Any]) -> Settings:
    """Return a digest of the parameters' shapes. ``load_state_dict`` does not check them."""
    groups = [group["params"] for optimizer in optimizers for group in optimizer.param_groups]
    shapes = [
        [whole_shape(parameter) for parameter in group if not nn.parameter.is_lazy(parameter)]
        for group in groups
    ]
    return {"optimizer.parameters": digest(repr(shapes))[:8]}


def model_settings(model: nn.Module) -> Settings:
    """Return the configuration of the first transformers model in ``model``, and of adapters."""
    pretrained = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", ())
    adapted = getattr(sys.modules.get("peft"), "PeftModel", ())
    found: Settings = {}
    modules: list[Any] = list(model.modules())
    for module in reversed(modules):
        if isinstance(module, pretrained):
            found |= shared("model", module.config.to_dict())
        if isinstance(module, (pretrained, adapted)):
            for name, config in getattr(module, "peft_config", {}).items():
                found |= shared(f"adapter.{name}", vars(config))
    return found
