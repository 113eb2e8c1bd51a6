"""The NumPy backend, for models that are dicts of arrays. It computes on the host."""

import math

import numpy as np

from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.arithmetic.numpy.host import HOST_DEVICE
from gradientmail.backend.base import Backend, Parameters
from gradientmail.backend.numpy.model import NumpyParameters


class NumpyBackend(Backend):
    """Computes rounds in NumPy, on the host. Its own models are dicts of NumPy arrays."""

    name = "numpy"
    device = HOST_DEVICE

    def bind(self, model: object) -> Parameters:
        """The floating-point arrays of ``model``, a mapping from names to NumPy arrays.

        Raises ``TypeError`` or ``ValueError`` that names what cannot be exchanged, and what to do.
        """
        return NumpyParameters(model)

    def array(self, buffer: memoryview, dtype: str, shape: tuple[int, ...]) -> Values:
        """View ``buffer`` as a NumPy array."""
        if not math.prod(shape):
            return np.empty(shape, HOST_DEVICE.xp.dtypes[dtype])
        return HOST_DEVICE.put(buffer, dtype).reshape(shape)
