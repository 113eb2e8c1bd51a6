"""An alias that pickles of ``DiLoCo`` and its choices name: see ``gradientmail.upgrade``."""

from gradientmail.features.options import diloco

__all__ = ["diloco"]
