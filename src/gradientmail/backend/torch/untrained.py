"""Hashes a PyTorch model's tensors that a run does not sync, to compare them between nodes."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any

from gradientmail.backend.fingerprints import fingerprints, sampled
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.names import modules, places
from gradientmail.backend.torch.refusals import storage_of
from gradientmail.backend.torch.shards import is_partitioned, is_sharded
from gradientmail.utils.schema import is_spectral


def fingerprints_of(model: object, exchanged: Collection[Tensor]) -> dict[str, str]:
    """Fingerprints of the model's constants, except the ``exchanged`` tensors and their views."""
    entries: dict[str, str] = {}
    seen = set(map(id, exchanged))
    storages = set(map(storage_of, exchanged)) - {0}
    for name, tensor in _constants(model):
        if id(tensor) in seen or storage_of(tensor) in storages:
            continue
        seen.add(id(tensor))
        entries[name] = ""  # ``export`` needs the name, even without the values
        with suppress(Exception):  # it may be lazy, sparse, offloaded, or of any subclass
            if not (is_sharded(tensor) or is_partitioned(tensor) or tensor.is_complex()):
                entries |= fingerprints(name, tensor.shape, _sample(tensor), tensor.dtype)
    return entries


def _constants(model: Any) -> Iterator[tuple[str, Tensor]]:
    """Frozen parameters, buffers and public tensor attributes, by name.

    Training changes some buffers, so these are left out: scalars, which are mostly counters, and
    the statistics of PyTorch's norm layers.
    """
    parameters = {place.name for place in places(model, "parameter")}
    for prefix, _, module in modules(model):
        held = dict(module._parameters)  # noqa: SLF001
        if not vars(module).get("track_running_stats"):
            held |= module._buffers  # noqa: SLF001
        held |= {key: value for key, value in vars(module).items() if not key.startswith("_")}
        for key, value in held.items():
            if isinstance(value, Tensor) and not value.requires_grad:
                name = prefix + key
                if name in parameters or (value.ndim and not is_spectral(name, parameters)):
                    yield name, value


def _sample(tensor: Tensor) -> list[int]:
    indices = torch.tensor(sampled(tensor.numel()), dtype=torch.int64, device=tensor.device)
    sample = tensor.detach().reshape(-1)[indices]
    if sample.is_floating_point():
        sample = sample.to(torch.bfloat16).view(torch.int16)
    return sample.to("cpu", torch.int64).tolist()
