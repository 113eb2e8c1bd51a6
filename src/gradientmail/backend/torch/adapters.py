"""Notices that a script has merged its low-rank adapters into the base model and restarted them.

ReLoRA does so every few thousand steps. No library is known by name: an *adapted layer* is a module
with one frozen matrix, and two trained ones whose product has its size.
"""

from contextlib import suppress
from typing import Any

from gradientmail.backend.torch.cuda import Reading
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.names import modules
from gradientmail.backend.torch.samples import elements_in
from gradientmail.backend.torch.shards import stored
from gradientmail.backend.torch.state import mergeable

CORNER = 32
"""This many rows and columns of the base, and of the adapter's product, are sampled."""
ROUNDING = 1e-4
"""Merging and unmerging, as for an evaluation, may change a base by this share of its norm."""
RESTARTED = 0.5
"""A restart changes one of an adapter's matrices by more than this share of its norm."""
EXPLAINED = 0.6
"""After a merge, the base's change has at least this cosine with the product. Rounding has none."""


class AdapterWatch:
    """Samples a model's first adapted layer, if it has one. It never waits for a GPU."""

    def __init__(self, model: Any) -> None:
        self._layer = next((layer for *_, layer in modules(model) if _matrices_of(layer)), None)
        self._awaited: list[Reading] = []
        self._latest: list[Tensor] = []

    def merged_base(self) -> Tensor | None:
        """Return the layer's base if the last two samples show a merge and a restart."""
        layer = self._layer
        if layer is None or (mergeable(layer) and layer.merged):
            return None
        matrices = _matrices_of(layer)
        self._awaited = self._awaited or _read_corners(matrices)
        if not (self._awaited and all(map(Reading.is_ready, self._awaited))):
            return None
        earlier = self._latest
        self._latest = list(map(elements_in, self._awaited))
        self._awaited.clear()
        return matrices[0] if matrices and earlier and _has_merged(earlier, self._latest) else None


def _read_corners(matrices: list[Tensor]) -> list[Reading]:
    """Read a corner of the base, and the part of each factor that gives it, with the rank last."""
    with suppress(Exception):  # they may be offloaded, or of any subclass
        base, *factors = (stored(matrix).detach().flatten(1) for matrix in matrices)
        rank = min(set(factors[0].shape) & set(factors[1].shape))
        factors = [factor if factor.shape[1] == rank else factor.T for factor in factors]
        size = min(CORNER, *base.shape, *map(len, factors))
        return [Reading(base[:size, :size]), *(Reading(factor[:size]) for factor in factors)]
    return []


def _has_merged(old: list[Tensor], new: list[Tensor]) -> bool:
    """Whether the base has moved by the old product, in either orientation, and a factor is new."""
    if [each.shape for each in old] != [each.shape for each in new] or old[0].ndim != 2:
        return False
    of_base, *of_factors = map(_relative_change, old, new)
    if not (of_base > ROUNDING and max(of_factors) > RESTARTED):
        return False
    change = new[0] - old[0]
    product = old[1] @ old[2].T
    along = max(float((change * product).sum()), float((change * product.T).sum()))
    return along > EXPLAINED * float(change.norm() * product.norm())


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
