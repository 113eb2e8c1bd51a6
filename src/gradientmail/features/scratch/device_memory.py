"""Decides when a node may begin to use the free memory of its model's GPU."""

import itertools
from collections.abc import Callable

from gradientmail.backend.base import Parameters

FIRST_STEPS = 3
"""A script allocates its optimizer's state in its first step, and so peaks only after that."""


def open_memory_later(parameters: Parameters, before_act: list[Callable[[], None]]) -> None:
    """Leave all of a GPU's memory to the first steps, which show how much of it they need."""
    steps = itertools.count(1)

    def count() -> None:
        if next(steps) >= FIRST_STEPS:  # a step acts once at most
            parameters.use_free_memory()
            before_act.remove(count)

    before_act.append(count)
