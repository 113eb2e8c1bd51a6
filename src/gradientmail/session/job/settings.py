"""Flattens nested settings into text, to compare them between nodes or starts of a script."""

from collections.abc import Mapping
from enum import Enum
from numbers import Real

from gradientmail.session.job.description import Settings

KERNEL_OPTIONS = ("fused", "foreach", "capturable")
"""The options of PyTorch's optimizers that depend on the device."""
IGNORED = (
    *KERNEL_OPTIONS,
    *("_path", "_version", "revision", "dtype", "device", "device_map", "_implementation"),
    *("runtime_config", "use_cache", "_checkpointing", "inference_mode", "_token_id"),
    *("architectures", "auto_map", "auto_mapping", "id2label", "label2id", "param_names"),
)
"""Suffixes of settings to ignore: they only say how a model runs, or trainers set them."""
LONGEST = 64
"""A longer list is assumed to hold data, not settings."""


def flattened(name: str, value: object) -> Settings:
    """Return the numbers, booleans and single words in a nested ``value``, by dotted name."""
    if name.endswith(IGNORED):
        return {}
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
