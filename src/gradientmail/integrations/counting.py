"""Keeps old import paths working for callbacks that were pickled before version 0.8.0."""

from gradientmail.integrations.common.counting import samples_in, tokens_or_samples_in

__all__ = ["samples_in", "tokens_or_samples_in"]
