"""The keys of evaluations."""

import os
import re

from gradientmail.core.exchange import layout

EVALUATIONS_ALL = "evaluations/all/"
EVALUATIONS_NEWEST = "evaluations/newest/"
EVALUATIONS_BEST = "evaluations/best/"
_EVALUATIONS = re.compile(r"evaluations/(all|newest)/[0-9a-f]{32}\.json")


def new_evaluations_key(prefix: str) -> str:
    """A random key under ``EVALUATIONS_ALL`` or ``EVALUATIONS_NEWEST``."""
    return f"{prefix}{os.urandom(16).hex()}.json"


def best_key(next_round: int) -> str:
    """The key of the best state that a trainer has ended with before round ``next_round``."""
    return f"{EVALUATIONS_BEST}{layout.ten_digits(next_round, 'round')}.json"


def is_evaluations_key(key: str) -> bool:
    """Whether ``new_evaluations_key`` could have made ``key``."""
    return _EVALUATIONS.fullmatch(key) is not None


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    is_best = re.fullmatch(rf"{EVALUATIONS_BEST}{layout.TEN_DIGITS}\.json", key)
    return is_evaluations_key(key) or bool(is_best)
