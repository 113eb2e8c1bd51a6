"""Names in callbacks that were pickled before version 0.8.0, for example into a checkpoint."""

from gradientmail.integrations.common.membership import Membership, Plan

__all__ = ["Membership", "Plan"]
