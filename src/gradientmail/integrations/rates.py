"""The former home of ``loops/rates.py``, which measurement scripts still import."""

from gradientmail.loops.rates import innermost, scale_rates

__all__ = ["innermost", "scale_rates"]
