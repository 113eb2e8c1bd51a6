"""Names in callbacks that were pickled before version 0.8.0, for example into a checkpoint."""

from gradientmail.integrations.common.membership import Plan

__all__ = ["Membership", "Plan"]


class Membership:
    """Holds the unpickled attributes until ``common.options.upgraded`` converts them."""
