"""Keeps old import paths working for callbacks that were pickled before version 0.8.0."""

from gradientmail.integrations.common.trainer_session import TrainerPlan as Plan

__all__ = ["Membership", "Plan"]


class Membership:
    """The class that old pickles of a callback name for its session and its options.

    It only holds the unpickled attributes until ``common.options.upgraded`` converts them.
    """
