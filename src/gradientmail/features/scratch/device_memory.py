"""Decides when a node may begin to use the free memory of its model's GPU."""

from typing import override

from gradientmail.backend.base import Parameters
from gradientmail.core.learner.hooks import LearnerListener

FIRST_STEPS = 3
"""A script allocates its optimizer's state in its first step, and so peaks only after that."""


class MemoryOpener(LearnerListener):
    """Leaves all of a GPU's memory to the first steps, which show how much of it they need."""

    def __init__(self, parameters: Parameters) -> None:
        self._parameters = parameters
        self._steps = 0

    @override
    def note_act(self) -> None:
        self._steps += 1  # a step acts once at most
        if self._steps == FIRST_STEPS:
            self._parameters.use_free_memory()
