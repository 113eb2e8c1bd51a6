"""Clears what a NaN leaves behind in PyTorch, apart from the model's parameters."""

from collections.abc import Iterable
from typing import Any

from gradientmail.backend.torch.chunks import Tensor, torch
from gradientmail.backend.torch.shards import local


def reset_not_finite(model: Any, optimizers: Iterable[Any]) -> None:
    """Reset each parameter's optimizer state, and each layer's statistics, unless finite."""
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                _reset_state(optimizer, group, parameter)
    for module in model.modules():
        is_norm_layer = isinstance(module, torch.nn.modules.batchnorm._NormBase)  # noqa: SLF001
        if is_norm_layer and not is_finite(module.buffers(recurse=False)):
            module.reset_running_stats()


def is_finite(tensors: Iterable[Tensor]) -> bool:
    """Whether this rank's part of all ``tensors`` is finite. Waits for their device."""
    parts = (local(tensor) for tensor in tensors if tensor.is_floating_point())
    return all((part.to_dense() if part.is_sparse else part).isfinite().all() for part in parts)


def _reset_state(optimizer: Any, group: dict[str, Any], parameter: Tensor) -> None:
    """Delete the state, so that the optimizer's next step makes it anew.

    Adagrad makes its state only once, and a CUDA graph keeps using the tensors that it has
    captured. Their state is set to zero instead.
    """
    state = optimizer.state.get(parameter, {})
    tensors = [value for value in state.values() if isinstance(value, Tensor)]
    if is_finite(tensors):
        return
    if group.get("capturable") or isinstance(optimizer, torch.optim.Adagrad):
        for tensor in tensors:
            tensor.zero_()
    else:
        del optimizer.state[parameter]
