"""The classes of a run's options, under the name by which they are pickled."""

from gradientmail.algorithm.merge_rules import Rda, Spectral, Sum, WeightedMean
from gradientmail.algorithm.partition import ByBytes, Strided
from gradientmail.features.options.diloco import DiLoCo

__all__ = ["ByBytes", "DiLoCo", "Rda", "Spectral", "Strided", "Sum", "WeightedMean"]
