"""An alias that pickled callbacks name: see ``gradientmail.upgrade``."""

from gradientmail.integrations.common.counting import samples_in, tokens_or_samples_in

__all__ = ["samples_in", "tokens_or_samples_in"]
