"""Gives a small model the proportions of a real one: a large embedding, and many small layers."""

import math

import numpy as np
from pretraining.numpy_model import Model

EMBEDDING_SHARES = {
    124e6: 0.31,  # GPT-2
    355e6: 0.145,  # GPT-2 medium
    1.24e9: 0.21,  # Llama 3.2
    8e9: 0.065,  # Llama 3.1
}
"""The share of its largest tensor, by the parameters of a real model."""
LAYER_SHARE = 0.04
"""No other tensor of the small network is larger. GPT-2's largest layer has 0.019."""
LARGEST_ADAPTER = 50e6
"""Up to this many parameters, a fleet is taken to train adapters, which have no embedding."""


def largest_share(parameters: float) -> float:
    """The share of the largest tensor in the real model that is nearest in size."""
    if parameters <= LARGEST_ADAPTER:
        return LAYER_SHARE
    nearest = min(EMBEDDING_SHARES, key=lambda size: abs(math.log(size / parameters)))
    return EMBEDDING_SHARES[nearest]


def as_deep_model(model: Model, share: float) -> Model:
    """Views of a network's few matrices, as one tensor with this ``share`` and many small ones."""
    total = sum(tensor.size for tensor in model.values())
    largest = max(model, key=lambda name: model[name].size)
    rows = round(share * total / model[largest].shape[1])
    views = {"embedding": model[largest][:rows]}
    for name, tensor in (model | {largest: model[largest][rows:]}).items():
        layers = np.array_split(tensor, math.ceil(tensor.size / (LAYER_SHARE * total)))
        views |= {f"{number}.{name}": layer for number, layer in enumerate(layers)}
    return views
