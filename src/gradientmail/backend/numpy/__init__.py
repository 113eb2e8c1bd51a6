"""The NumPy backend: the reference for every payload format. Its models are dicts of arrays."""

from gradientmail.backend.numpy.backend import NumpyBackend

__all__ = ["NumpyBackend"]
