"""Detects changes in a PyTorch model's tensors by comparing samples of their elements."""

import math
from contextlib import suppress

import torch
from torch import Tensor, nn

from gradientmail.algorithm.fine_tuning import COLUMNS, FROZEN, ROWS, looks_trained
from gradientmail.backend.fingerprints import fingerprints, sampled
from gradientmail.backend.torch.names import places
from gradientmail.backend.torch.samples import elements_of
from gradientmail.backend.torch.shards import stored, whole_shape
from gradientmail.session.data.probe import spread


class WeightSample:
    """A copy of a few elements of each trainable parameter on this rank, to detect a change."""

    def __init__(self, model: nn.Module) -> None:
        trainable = (parameter for parameter in model.parameters() if parameter.requires_grad)
        self._samples = [(parameter, elements_of(parameter)) for parameter in trainable]

    def is_unchanged(self) -> bool:
        """Whether the parameters still have the sampled values."""
        return all(
            torch.equal(elements_of(parameter), sample) for parameter, sample in self._samples
        )


def seem_equal(first: Tensor, second: Tensor) -> bool:
    """Compare samples, with a tolerance for another dtype or a moving average's rounding errors."""
    ours = elements_of(first)
    theirs = elements_of(second)
    return ours.shape == theirs.shape and torch.allclose(ours, theirs, rtol=0.01, atol=1e-6)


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
