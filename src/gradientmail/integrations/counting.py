"""Names in callbacks that were pickled before version 0.8.0, for example into a checkpoint."""

from gradientmail.integrations.common.counting import samples_in, tokens_or_samples_in

__all__ = ["samples_in", "tokens_or_samples_in"]
