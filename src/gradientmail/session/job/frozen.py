"""Fingerprints the tensors of a model that are not trained, and finds those that differ."""

import sys
from collections.abc import Mapping
from typing import Any

from gradientmail.backend import backend_for
from gradientmail.backend.fingerprints import END, SKETCH
from gradientmail.session.data.contents import digest

MOST_TENSORS = 2048
"""Of a model with more frozen tensors, this many are described."""

type Frozen = dict[str, tuple[str, ...]]
"""By name, a tensor's shape and the hashes of its samples, of its end and of its signs."""


def frozen_of(entries: Mapping[str, str], model: object = None) -> Frozen:
    """Select from the ``entries`` of ``backend/fingerprints.py`` what all nodes must have alike."""
    names = sorted(name for name, value in entries.items() if value and not name.endswith("]"))
    shapes = dict.fromkeys(names, "")
    is_module = isinstance(model, getattr(sys.modules.get("torch.nn"), "Module", ()))
    if is_module and backend_for(model).name == "torch":  # Keras has other names for its module
        shapes = _constants_in(model)
    names = [name for name in names if name in shapes]
    return {
        name: (
            shapes[name],
            entries[name],
            entries.get(name + END, ""),
            entries.get(name + SKETCH, "").partition(" ")[2],
        )
        for name in names[:: len(names) // MOST_TENSORS + 1]
    }


def _constants_in(model: Any) -> dict[str, str]:
    """Return the shapes of a PyTorch model's frozen parameters and persistent buffers.

    A copy of a trained parameter is left out. It is a teacher that follows that parameter, or an
    original that it has replaced, and so may begin at random like it.
    """
    from gradientmail.backend.torch.names import places
    from gradientmail.backend.torch.samples import elements_of

    def values(tensor: Any) -> str:
        return digest(elements_of(tensor).bfloat16().float())

    is_lazy = sys.modules["torch.nn"].parameter.is_lazy
    found = [*places(model, "parameter"), *places(model, "buffer")]
    tensors = {place.name: place.tensor for place in found if not is_lazy(place.tensor)}
    constants = {name: tensor for name, tensor in tensors.items() if not tensor.requires_grad}
    shapes = {tensor.shape for tensor in constants.values()}
    alike = [each for each in tensors.values() if each.requires_grad and each.shape in shapes]
    trained = {values(tensor) for tensor in alike}
    trained_shapes = {tensor.shape for tensor in alike}
    return {
        name: str(list(tensor.shape))
        for name, tensor in constants.items()
        if tensor.shape not in trained_shapes or values(tensor) not in trained
    }


def unrelated(ours: Frozen, theirs: Frozen) -> list[str]:
    """Return the tensors whose values differ by more than rounding or a few added rows.

    A tensor with another shape, or with integers in place of floats, is sized for its machine or
    quantized there, and cannot be compared.
    """
    names: list[str] = []
    for name, (shape, *hashes) in ours.items():
        their_shape, *their_hashes = theirs.get(name) or [""]
        has_same_form = list(map(bool, hashes)) == list(map(bool, their_hashes))
        if has_same_form and (shape == their_shape or not (shape and their_shape)):
            pairs = zip(hashes, their_hashes, strict=True)
            names += [name] if all(own != other for own, other in pairs if own) else []
    return names
