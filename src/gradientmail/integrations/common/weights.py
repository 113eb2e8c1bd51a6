"""Detects changes in a PyTorch model's tensors by comparing samples of their elements."""

import math
from collections.abc import Mapping
from contextlib import suppress

import torch
from torch import Tensor, nn

from gradientmail.algorithm.fine_tuning import COLUMNS, FROZEN, ROWS, looks_trained
from gradientmail.backend.fingerprints import fingerprints, sampled
from gradientmail.backend.torch.names import places
from gradientmail.backend.torch.shards import stored, whole_shape
from gradientmail.data.probing import spread


class WeightSample:
    """A few elements of each trainable parameter, as this rank holds them now."""

    def __init__(self, model: nn.Module) -> None:
        trainable = (parameter for parameter in model.parameters() if parameter.requires_grad)
        self._samples = [(parameter, _sample(parameter)) for parameter in trainable]

    def is_unchanged(self) -> bool:
        """Whether the parameters still have the sampled values."""
        return all(torch.equal(_sample(parameter), sample) for parameter, sample in self._samples)


class LocalTensors:
    """Tracks the tensors of ``model`` that are not trainable parameters of ``exchanged``.

    Training changes some of them, such as running statistics, and only a checkpoint has their
    values. The rest, such as frozen layers and the weights of a loss, come from the script.
    """

    def __init__(self, model: nn.Module, exchanged: nn.Module) -> None:
        self._model = model
        self._exchanged = exchanged
        self._initial = {name: _sample(tensor) for name, tensor in self._tensors().items()}
        self._trained: set[str] = set()

    def _tensors(self) -> dict[str, Tensor]:
        in_run = {id(tensor) for tensor in self._exchanged.parameters() if tensor.requires_grad}
        named = [*self._model.named_parameters(), *self._model.named_buffers()]
        return {name: tensor for name, tensor in named if id(tensor) not in in_run}

    def inherit(self, trained: list[str] | None) -> list[str]:
        """Add the names that a checkpoint lists as ``trained``, and return those that exist.

        Checkpoints of version 0.7.0 have no list. For them, take what training usually changes.
        """
        tensors = self._tensors()
        if trained is None:
            trained = [name for name, tensor in tensors.items() if tensor.requires_grad]
            for prefix, module in self._model.named_modules():
                if getattr(module, "track_running_stats", False):
                    trained += dict(module.named_buffers(prefix))
        self._trained |= tensors.keys() & trained
        return sorted(self._trained)

    def trained(self) -> list[str]:
        """Return the names of the tensors that training has changed."""
        for name, tensor in self._tensors().items():
            if name in self._initial and not torch.equal(_sample(tensor), self._initial[name]):
                self._trained.add(name)
        return sorted(self._trained)

    def edited(self, saved: Mapping[str, Tensor]) -> list[str]:
        """Return the names of the untrained tensors that the script has changed since ``saved``."""
        names = sorted((self._initial.keys() & saved.keys()) - self._trained)
        return [name for name in names if not _are_close(_sample(saved[name]), self._initial[name])]

    def restore(self, saved: Mapping[str, Tensor]) -> None:
        """Copy the trained tensors from ``saved``. Raises ``ValueError`` if none of them match."""
        fitting = [
            (tensor, saved[name])
            for name, tensor in self._tensors().items()
            if name in self._trained and name in saved and saved[name].shape == tensor.shape
        ]
        if not fitting:
            raise ValueError("not in the checkpoint")
        for tensor, value in fitting:
            tensor.detach().copy_(value)


def base_weights(model: nn.Module, *, is_fresh: bool) -> dict[str, dict[str, str]]:
    """Fingerprint a few matrices of the model's frozen base, or else a few pretrained ones.

    Randomly initialized matrices are left out, since they may differ at each start of one job.
    Pretrained ones count only if the model ``is_fresh``: the job has not trained it yet.
    """
    found: dict[str, dict[str, str]] = {}
    with suppress(Exception):  # a tensor may be lazy, sparse, offloaded, or of any subclass
        parameters = {place.name: place.tensor for place in places(model, "parameter")}
        matrices = [name for name, tensor in parameters.items() if len(whole_shape(tensor)) > 1]
        frozen = [name for name in matrices if not parameters[name].requires_grad]
        sizes = {name: math.prod(whole_shape(parameters[name])) for name in matrices}
        frozen_size = sum(sizes[name] for name in frozen)
        has_base = frozen_size > FROZEN * (sum(sizes.values()) - frozen_size)
        if not (has_base or is_fresh):
            return {}
        for name in spread(frozen if has_base else matrices):
            values = stored(parameters[name]).detach()
            if has_base or looks_trained(values[:ROWS].flatten(1)[:, :COLUMNS].float().tolist()):
                sample = values.flatten()[sampled(values.numel())]
                bits = sample.to(torch.bfloat16).view(torch.int16).tolist()
                entries = fingerprints("", values.shape, bits, values.dtype)
                found[f"{name} {list(values.shape)}"] = entries  # only equal shards are compared
    return found


def _sample(tensor: Tensor) -> Tensor:
    """Copy a few hundred elements to the host; none if the tensor cannot be read."""
    with suppress(Exception):  # it may be lazy, sparse, offloaded, or of any subclass
        values = stored(tensor).detach().flatten()
        stride = values.numel() // 256 | 1  # an even one may stay in one column
        return values[::stride].cpu().to(torch.float64).nan_to_num()
    return torch.empty(0, device="cpu")


def _are_close(first: Tensor, second: Tensor) -> bool:
    """Compare with a tolerance for a different dtype, or a moving average's rounding errors."""
    return first.shape == second.shape and torch.allclose(first, second, rtol=0.01, atol=1e-6)
