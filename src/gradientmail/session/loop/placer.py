"""``Placer``: moves a script's schedulers to given positions, also backwards.

Most schedulers compute a rate from the one before. So they go forward only by being stepped, in the
script's order, and go back only to a state that was saved.
"""

import copy
import operator
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from gradientmail.session.loop.schedulers import move_to, position_of

KEPT_STEPS = 3
"""At the job's end, a loop goes back over its last step, and over the batches after that."""
KEPT_SKIPS = 32
"""The other nodes' records of a turn arrive before a node has skipped this many times."""


class _State(NamedTuple):
    """The state of all schedulers, and the settings of the parameter groups that they change."""

    positions: list[int]
    states: list[dict[str, Any]]
    groups: list[tuple[dict[str, Any], dict[str, Any]]]

    def can_reach(self, targets: Sequence[int]) -> bool:
        """Whether no scheduler is past its target."""
        return all(map(operator.le, self.positions, targets))


class Placer:
    """Some schedulers that count their steps, and the earlier states that they may return to."""

    def __init__(self, schedulers: Iterable[Any]) -> None:
        self.schedulers = list(schedulers)
        self._first: _State | None = None
        self._before_steps = deque[_State](maxlen=KEPT_STEPS)
        """The states to return to if the script repeats one of its last steps."""
        self._before_skips = deque[_State](maxlen=KEPT_SKIPS)
        """The states to return to if the script turns out to have stopped in the skipped steps."""
        self._warmup_ends: dict[tuple[int, int], int | None] = {}

    def positions(self) -> list[int]:
        """Return how often each scheduler has been stepped."""
        return list(map(position_of, self.schedulers))

    def keep_first(self) -> None:
        """Save the state with which the node joins."""
        self._first = self._state()

    @property
    def has_kept_step(self) -> bool:
        """Whether it has saved a state since ``forget_steps``."""
        return bool(self._before_steps)

    def keep_step(self) -> None:
        """Save the state before a step that the script may have to make again."""
        self._before_steps.append(self._state())

    def forget_steps(self) -> None:
        """Drop the states of ``keep_step``."""
        self._before_steps.clear()

    def go_back(self, targets: Sequence[int], resting: Sequence[bool]) -> None:
        """If necessary, restore a state from which the schedulers can reach their ``targets``.

        That also undoes what the script has done to the rate since. So it goes back far only for a
        scheduler that is ``resting``: no further call of the script would correct its rate.
        """
        present = self._state()
        pairs = zip(present.positions, targets, resting, strict=True)
        wrong = [index for index, (at, to, rests) in enumerate(pairs) if rests and at != to]
        first = self._first
        if first and any(first.positions[i] == present.positions[i] < targets[i] for i in wrong):
            state = first  # a turn that the node has missed goes before those that it has made
        elif present.can_reach(targets):
            self._before_skips.append(present)
            return
        else:
            kept = [*(self._before_skips if wrong else ()), *self._before_steps]
            fitting = (state for state in reversed(kept) if state.can_reach(targets))
            state = next(fitting, None) or next(iter(self._before_steps), present)
        if state.positions != present.positions:
            self._restore(state)

    def advance(self, targets: Sequence[int], order: Iterable[int]) -> None:
        """Move the schedulers with these indices to their ``targets``, one after the other."""
        for index in order:
            scheduler = self.schedulers[index]
            if position_of(scheduler) != targets[index]:
                move_to(scheduler, targets[index], scheduler.step)

    def warmup_end(self, index: int, most: int) -> int | None:
        """Return the position up to ``most`` at which a scheduler has risen to its base rate."""
        if self._first is not None and (index, most) not in self._warmup_ends:
            present = self._state()
            self._restore(self._first)
            self._warmup_ends[index, most] = _rise_to_base_rate(self.schedulers[index], most)
            self._restore(present)
        return self._warmup_ends.get((index, most))

    def _state(self) -> _State:
        groups = [group for each in self.schedulers for group in each.optimizer.param_groups]
        return _State(
            positions=self.positions(),
            states=[copy.copy(scheduler.state_dict()) for scheduler in self.schedulers],
            groups=[(group, _settings_of(group)) for group in groups],
        )

    def _restore(self, saved: _State) -> None:
        for scheduler, state in zip(self.schedulers, saved.states, strict=True):
            scheduler.load_state_dict(copy.copy(state))  # some remove entries from it
        for group, settings in saved.groups:
            for name, value in settings.items():
                if isinstance(value, Tensor):  # a compiled optimizer holds on to this tensor
                    group[name].copy_(value)
                else:
                    group[name] = value


def _rise_to_base_rate(scheduler: Any, most: int) -> int | None:
    """Step a warmup until it has its base rate, and return that position; None if it is none."""
    base = float(scheduler.optimizer.param_groups[0].get("initial_lr", 0)) * (1 - 1e-6)
    try:
        first = before = rate = float(scheduler.get_last_lr()[0])
    except (AttributeError, AssertionError):  # its class has a ``step`` of its own
        return None
    while before <= rate < base and position_of(scheduler) < most:
        move_to(scheduler, position_of(scheduler) + 1, scheduler.step)
        before = rate
        rate = float(scheduler.get_last_lr()[0])
    return position_of(scheduler) if first < base <= rate else None


def _settings_of(group: dict[str, Any]) -> dict[str, Any]:
    """Copy the values that PyTorch's schedulers change."""
    return {name: copy.deepcopy(group[name]) for name in group.keys() & {"lr", "betas", "momentum"}}
