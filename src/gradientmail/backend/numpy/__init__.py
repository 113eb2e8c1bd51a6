"""The NumPy backend. Its models are dicts of arrays."""

from gradientmail.backend.numpy.backend import NumpyBackend

__all__ = ["NumpyBackend"]
