"""Turns nested settings into text, and says which of them may differ between machines."""

import re
from collections.abc import Mapping
from enum import Enum
from numbers import Real

from gradientmail.exchange.jobs import Settings

KERNEL_OPTIONS = ("fused", "foreach", "capturable")
"""The options of PyTorch's optimizers that depend on the device."""
MAY_DIFFER = {
    "the batch size": "batch_size accumulation accumulate steps_per_generation drop_last",
    "the node's name": "node nodes learner name id shard",
    "devices": " ".join(KERNEL_OPTIONS)
    + " device devices gpu gpus cpu cuda mps tpu ipex rank ranks ddp fsdp deepspeed ds3 tp"
    " parallelism accelerator mp dtype precision bf16 fp16 fp32 tf32 loss_scale quantization optim"
    " compile torch torchdynamo jit liger kernel_config flash implementation checkpointing offload"
    " offloading cache memory vllm continuous_batching paged precompute padding_free"
    " pad_to_multiple_of determinism runtime_config",
    "paths": "path paths dir folder file url uri host port revision hub repo trust resume restore"
    " ignore_data_skip model_init_kwargs",
    "workers": "workers dataloader proc threads timeout cpus",
    "logging, evaluation and saving": "log logging report run_name project tags tqdm debug verbose"
    " print wandb trackio ray do eval evaluation val predict prediction generation_max_length"
    " generation_num_beams metric metrics best greater_is_better save include time",
    "versions": "version architectures auto_map auto_mapping id2label label2id token_id",
    "what the model's tensors show": "modules target_parameters param_names inference_mode"
    " init_lora_weights label_names",
    "secrets": "token key apikey secret password passwd pass pw credential credentials auth pin",
}
"""A setting with one of these words in its name may differ between the machines of one job. It is
neither stored nor compared."""
SCALED = re.compile(r"^(optimizer|schedul)|lr|learning_rate|warmup|decay|adam_|steps|batches")
"""The settings that scripts scale with the batch size. They may differ by as much as that does."""

_MAY_DIFFER = re.compile(rf"[._]({'|'.join(' '.join(MAY_DIFFER.values()).split())})($|[._])")
_CHANCE = re.compile(r"[._](drop_path|dropout|prob|probability)($|[._])")
"""These are the model's, whatever other words their names have, as in ``mask_time_prob``."""
_HARMLESS = re.compile(r"[-+.\de]+|\[[\d, ]*\]|True|False|None|[a-z][a-z\d_]{0,23}|[A-Z_]{1,24}")
"""Numbers and short words. Any other text may be a path or a secret, whatever its name."""
LONGEST = 64
"""A longer list is assumed to hold data, not settings."""


def flattened(name: str, value: object) -> Settings:
    """Return the numbers, booleans and single words in a nested ``value``, by dotted name."""
    if isinstance(value, Enum):
        return flattened(name, value.value)
    if isinstance(value, bool) or (isinstance(value, str) and value.isidentifier()):
        return {name: str(value)}
    if isinstance(value, Real):
        return {name: f"{float(value):.7g}"}
    if isinstance(value, (list, tuple)) and len(value) <= LONGEST:
        return flattened(name, dict(enumerate(value)))
    found: Settings = {}
    if isinstance(value, Mapping):
        if numbers := [key for key in value if isinstance(key, int)]:  # indices or milestones
            found[f"{name}.keys"] = str(sorted(numbers))
        for key, item in value.items():
            found |= flattened(f"{name}.{key}", item)
    return found


def shared(name: str, value: object) -> Settings:
    """Like ``flattened``, without what may differ between machines or may be a secret."""
    return {
        key: text
        for key, text in flattened(name, value).items()
        if (_CHANCE.search(key) or not _MAY_DIFFER.search(key)) and _HARMLESS.fullmatch(text)
    }


def changes(now: Mapping[str, str], before: Mapping[str, str]) -> list[str]:
    """Describe each changed setting. New settings are ignored, since library upgrades add some."""
    return [
        f"{name} is {value} instead of {before[name]}"
        for name, value in now.items()
        if before.get(name, value) != value
    ]
