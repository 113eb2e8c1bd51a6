"""An alias that pickled callbacks name: see ``gradientmail.upgrade``."""

from gradientmail.integrations.common.trainer_session import TrainerPlan as Plan

__all__ = ["Membership", "Plan"]


class Membership:
    """The class that old pickles of a callback name for its session and its options.

    It only holds the unpickled attributes until ``pickled_callback`` converts them.
    """
