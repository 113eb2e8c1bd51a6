"""An alias that pickles name."""

from gradientmail.core.algorithm.partition import ByBytes, Strided

__all__ = ["ByBytes", "Strided"]
