"""Reads the settings of optimizers, schedulers and models, to compare them between nodes."""

import inspect
import sys
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim import lr_scheduler

from gradientmail.backend.torch.shards import whole_shape
from gradientmail.features.admission.jobs import Settings
from gradientmail.features.admission.settings import KERNEL_OPTIONS, declared_by, settings_of
from gradientmail.features.sharding.contents import digest
from gradientmail.session.loop.optimizer_settings import as_numbers, rate_of, stepping
from gradientmail.utils.project_sources import is_from_library

SCHEDULER_MAY_DIFFER = ("last_epoch", "verbose", "noise_seed")
MODEL_MAY_DIFFER = (
    *("pad_token_id", "bos_token_id", "eos_token_id"),  # a trainer sets them from its tokenizer
    *("use_cache", "cache_implementation", "gradient_checkpointing", "pretraining_tp"),
    *("reference_compile", "deterministic_flash_attn", "use_mamba_kernels"),
)
ADAPTER_MAY_DIFFER = (
    # The model's tensors show these.
    *("target_modules", "exclude_modules", "target_parameters", "modules_to_save"),
    *("init_lora_weights", "inference_mode", "revision", "base_model_name_or_path", "auto_mapping"),
)


def optimizer_settings(optimizers: list[Any], *, is_fresh: bool) -> Settings:
    """Return the script's settings. Unless ``is_fresh``, omit those that training may change."""
    found: Settings = {}
    for number, optimizer in enumerate(stepping(optimizers)):
        name = f"optimizer.{number}"
        found[name] = type(optimizer).__name__
        defaults = as_numbers(getattr(optimizer, "defaults", {}))
        groups = list(map(as_numbers, optimizer.param_groups))
        if groups and "initial_lr" in groups[0]:
            # The default may be a checkpoint's rate, or a tensor that a scheduler has written into.
            is_tensor = isinstance(getattr(optimizer, "defaults", {}).get("lr"), Tensor)
            if is_tensor or groups[0].get("lr") == defaults.get("lr"):
                defaults["lr"] = groups[0]["initial_lr"]
        found |= _of_optimizer(name, optimizer, defaults)
        for index, group in enumerate(groups):
            values = dict(group) if is_fresh else {}
            if "initial_lr" in group:
                values["lr"] = group["initial_lr"]
            if "weight_decay" in group:
                values["weight_decay"] = group["weight_decay"]
            found |= _of_optimizer(f"{name}.group.{index}", optimizer, values)
    return found


def _of_optimizer(topic: str, optimizer: Any, values: dict[str, Any]) -> Settings:
    """An optimizer declares its settings in its ``defaults``."""
    declared = dict.fromkeys(getattr(optimizer, "defaults", ()), is_from_library(type(optimizer)))
    known = {name: value for name, value in values.items() if name in declared}
    return settings_of(topic, known, declared, KERNEL_OPTIONS)


def lasting_settings(optimizers: list[Any]) -> Settings:
    """Return the settings that neither a checkpoint nor a schedule of the script's own changes."""
    found = optimizer_settings(optimizers, is_fresh=False)
    scheduled = [name for name in found if ".group." in name and name.endswith(".weight_decay")]
    return {name: value for name, value in found.items() if name not in scheduled}


def settings_in_use(optimizers: list[Any]) -> Settings:
    """Return the values in each optimizer's first group, under the names of its defaults."""
    found: Settings = {}
    for number, optimizer in enumerate(stepping(optimizers)):
        for group in map(as_numbers, optimizer.param_groups[:1]):
            values = {**group, "lr": group.get("initial_lr", group.get("lr"))}
            found |= _of_optimizer(f"optimizer.{number}", optimizer, values)
    return found


def first_rates(optimizers: list[Any]) -> list[float]:
    """Return the learning rate of each optimizer's first group."""
    return list(map(rate_of, optimizers))


def schedule_settings(schedulers: list[Any], topic: str = "scheduler") -> Settings:
    """Return the arguments of the schedulers, as far as they keep them in attributes."""
    found: Settings = {}
    for number, scheduler in enumerate(schedulers):
        declared = declared_by(type(scheduler))
        kept = getattr(scheduler, "__dict__", {})
        values = {name: kept[key] for name in declared for key in (f"_{name}", name) if key in kept}
        if isinstance(scheduler, lr_scheduler.MultiStepLR):
            values["milestones"] = sorted(scheduler.milestones)
        for function in kept.get("lr_lambdas", ()):
            if isinstance(function, partial):
                values |= function.keywords
                declared |= dict.fromkeys(function.keywords, is_from_library(function.func))
        found |= settings_of(f"{topic}.{number}", values, declared, SCHEDULER_MAY_DIFFER)
        if isinstance(parts := values.get("schedulers"), (list, tuple)):
            found |= schedule_settings(list(parts), f"{topic}.{number}.schedulers")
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
            found |= _of_configuration("model", module.config)
        if isinstance(module, (pretrained, adapted)):
            for name, config in getattr(module, "peft_config", {}).items():
                declared = declared_by(type(config))
                found |= settings_of(f"adapter.{name}", vars(config), declared, ADAPTER_MAY_DIFFER)
    return found


def _of_configuration(topic: str, config: Any) -> Settings:
    """What all models' configurations declare concerns only their outputs, precision and files."""
    base = sys.modules["transformers"].PretrainedConfig
    may_differ = {*inspect.signature(base).parameters, *MODEL_MAY_DIFFER}
    found = settings_of(topic, vars(config), declared_by(type(config)), may_differ)
    found[f"{topic}.model_type"] = str(config.model_type)
    for name, part in vars(config).items():
        found |= _of_configuration(f"{topic}.{name}", part) if isinstance(part, base) else {}
    return found
