"""Refuses a first step that starts from the weights that joining has discarded.

A script that keeps its own copy of the weights writes it back into the model, which would undo the
whole run. Either of two facts shows that:

- An optimizer has stepped an exact copy of a discarded tensor, and the model now equals that copy.
- Most tensors have jumped far, and right back to their discarded values. A shorter way proves
  nothing: one step, or a projection, may take the run's weights to a checkpoint of the script.
"""

from collections.abc import Mapping
from typing import Any

from gradientmail.backend.torch.cuda import is_capturing
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.optimizers import FEWEST_ELEMENTS, trained_by
from gradientmail.backend.torch.samples import TENSORS, elements_in, elements_of, read_elements
from gradientmail.utils.step_observer import StepObserver

FAR = 0.5
"""The run's values are far from the discarded ones if they differ by this share of their norm."""
CLOSE = 0.1
"""A step starts at the discarded values if it is within this share of the run's distance."""
MOST_SKIPPED = 32
"""The check outlasts this many steps that change nothing, since a ``GradScaler`` skips some."""

_UNDONE = (
    "the script has put the model's weights back to those from before the node joined, which would "
    "undo the run's training. It keeps its own copy of the weights, such as master weights. Pass "
    "their optimizer to gm.Session as optimizer=, or pass those weights as the model. If the "
    "script means to discard the run's weights, pass follow_copies=False"
)


class _Weight:
    """A trained tensor, with samples of it from the join to the first step."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor
        self.discarded = elements_of(tensor)
        self.note_load()

    def note_load(self) -> None:
        self._loaded = read_elements(self._tensor)
        self._stepped: dict[int, tuple[Tensor, Tensor]] = {}
        """By id, the tensors that may be this one's source, each with a sample before its step."""

    def note_step(self, trained: Mapping[int, Tensor]) -> None:
        """Sample this tensor if an optimizer is about to step it, and else those of its shape."""
        for tensor in [self._tensor] if id(self._tensor) in trained else trained.values():
            if tensor.shape == self._tensor.shape and id(tensor) not in self._stepped:
                self._stepped[id(tensor)] = tensor, self._rounded(tensor)

    def is_replaced(self) -> bool:
        return len(self._changes()) >= FEWEST_ELEMENTS

    def is_untouched(self) -> bool:
        return torch.equal(elements_of(self._tensor), elements_in(self._loaded))

    def follows_discarded_copy(self) -> bool:
        start = self._start_of_master()
        return start is not None and torch.equal(start, self.discarded)

    def has_jumped_back(self) -> bool:
        own = self._stepped.get(id(self._tensor))
        start = own[1] if own else self._start_of_master()
        start = elements_of(self._tensor) if start is None else start
        if start.shape != self.discarded.shape:
            return False
        changes = self._changes()
        discarded = self.discarded[changes]
        distance = (elements_in(self._loaded)[changes] - discarded).norm()
        is_close = (start[changes] - discarded).norm() < CLOSE * distance
        return bool(is_close and distance > FAR * discarded.norm())

    def _start_of_master(self) -> Tensor | None:
        """The sample of the tensor that is stepped in this one's place, and copied into it."""
        if id(self._tensor) in self._stepped:
            return None
        now = elements_of(self._tensor)
        for tensor, start in self._stepped.values():
            if torch.equal(now, start) or torch.equal(now, self._rounded(tensor)):
                return start
        return None

    def _changes(self) -> Tensor:
        """The places in a sample that a load has changed, except zeros and bounds, which recur."""
        loaded = elements_in(self._loaded)
        if loaded.shape != self.discarded.shape:  # a sharded tensor may have been gathered
            loaded = self.discarded
        _, values, counts = self.discarded.unique(return_inverse=True, return_counts=True)
        return ((counts[values] == 1) & (loaded != self.discarded)).nonzero()

    def _rounded(self, tensor: Tensor) -> Tensor:
        return elements_of(tensor).to(self._tensor.dtype).double()


class DiscardedWeights:
    """Samples some weights before a node joins, and compares them with those of its first step.

    It waits for a GPU only until that step. It hooks no optimizer, but hears of those that are.
    """

    def __init__(self, parameters: list[Tensor]) -> None:
        """Call it before the run's weights are loaded into ``parameters``."""
        sampled = map(_Weight, parameters[:: len(parameters) // TENSORS | 1])
        self._weights = [one for one in sampled if len(one.discarded.unique()) >= FEWEST_ELEMENTS]
        self._steps = 0
        self._observer = StepObserver(before=self._before_step)

    def note_load(self) -> None:
        """Note that the session has written into the model."""
        for weight in self._weights:
            weight.note_load()

    def _before_step(self, optimizer: Any) -> None:
        if self._weights and not is_capturing():
            trained = {id(tensor): tensor for tensor in trained_by([optimizer])}
            for weight in filter(_Weight.is_replaced, self._weights):
                weight.note_step(trained)

    def check_step(self) -> bool:
        """Raise ``ValueError`` if the first step has started from the discarded weights.

        Return whether that step is still to come.
        """
        replaced = list(filter(_Weight.is_replaced, self._weights))
        jumps = sum(weight.has_jumped_back() for weight in replaced)
        if 2 * jumps > len(self._weights) or any(map(_Weight.follows_discarded_copy, replaced)):
            raise ValueError(_UNDONE)
        self._steps += 1
        is_skipped = replaced and all(map(_Weight.is_untouched, replaced))
        if not is_skipped or self._steps >= MOST_SKIPPED:
            self._weights.clear()
        return bool(self._weights)
