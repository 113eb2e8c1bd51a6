"""Notices that a script has merged its low-rank adapters into the base model and restarted them.

ReLoRA does so every few thousand steps. No library is known by name: an *adapted layer* is a module
with one frozen matrix, and two trained ones whose product has its size.
"""

from typing import Any

from gradientmail.backend.torch.cuda import Reading
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.names import modules
from gradientmail.backend.torch.samples import elements_in, read_elements
from gradientmail.backend.torch.state import mergeable

ROUNDING = 1e-4
"""Merging and unmerging, as for an evaluation, may change a base by this share of its norm, or by
its dtype's precision."""
RESTARTED = 0.5
"""A restart changes one of an adapter's matrices by more than this share of its norm."""


class AdapterWatch:
    """Samples a model's first adapted layer, if it has one. It never waits for a GPU."""

    def __init__(self, model: Any) -> None:
        self._layer = next((layer for *_, layer in modules(model) if _matrices_of(layer)), None)
        self._awaited: list[Reading] = []
        self._latest: list[Tensor] = []
        self._rounding = ROUNDING

    def merged_base(self) -> Tensor | None:
        """Return the layer's base if the last two samples show a merge and a restart."""
        layer = self._layer
        if layer is None or (mergeable(layer) and layer.merged):
            return None
        matrices = _matrices_of(layer)
        self._awaited = self._awaited or list(map(read_elements, matrices))
        if not (matrices and all(map(Reading.is_ready, self._awaited))):
            return None
        earlier = self._latest
        self._latest = list(map(elements_in, self._awaited))
        self._awaited.clear()
        if list(map(len, earlier)) != list(map(len, self._latest)):
            return None
        base = matrices[0]
        self._rounding = max(self._rounding, torch.finfo(base.dtype).eps)
        of_base, *of_factors = map(_relative_change, earlier, self._latest)
        return base if of_base > self._rounding and max(of_factors) > RESTARTED else None


def _matrices_of(module: Any) -> list[Tensor]:
    """Return an adapted layer's base, and then its adapter's two factors; nothing of any other."""
    matrices = [tensor for tensor in module.parameters() if _is_matrix(tensor)]
    if len(matrices) != 3:
        return []
    base, first, second = sorted(matrices, key=lambda tensor: tensor.requires_grad)
    if base.requires_grad or not first.requires_grad or base.shape in (first.shape, second.shape):
        return []
    ranks = set(first.shape) & set(second.shape)
    is_product = any(first.numel() * second.numel() == rank**2 * base.numel() for rank in ranks)
    return [base, first, second] if is_product else []


def _is_matrix(tensor: Tensor) -> bool:
    is_built = not torch.nn.parameter.is_lazy(tensor)
    return is_built and tensor.ndim > 1 and tensor.is_floating_point()


def _relative_change(old: Tensor, new: Tensor) -> float:
    return float(((new - old).norm() / old.norm()).nan_to_num())
