"""Moves a script's learning-rate schedulers over the steps and epochs of other nodes.

The script keeps stepping its schedulers. Each is moved from where the script left it, by what the
script would have done in the skipped part: its usual move for each step or, if it does not move in
steps, one for each epoch.
"""

import copy
import inspect
import math
import operator
import warnings
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol, runtime_checkable

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR, ReduceLROnPlateau

from gradientmail.session.loop.rates import innermost
from gradientmail.session.loop.run_schedule import move_to, position_of

TRIAL_ROOM = 16
"""The moves that a script may make in a step that is undone afterwards."""


@runtime_checkable
class _Stepped(Protocol):
    """What every scheduler has, whichever library it is from."""

    optimizer: Any
    step: Callable[..., object]


class _Saved(NamedTuple):
    """The state of all schedulers, and the settings of the parameter groups that they change."""

    states: list[dict[str, Any]]
    groups: list[tuple[dict[str, Any], dict[str, Any]]]


class Schedulers:
    """Observes how a script steps its learning-rate schedulers, and advances them further.

    It holds the schedulers that were passed to ``Session``. Its truth value is False if none of
    them counts steps, which ``ReduceLROnPlateau`` does not.
    """

    def __init__(self, given: Iterable[Any]) -> None:
        """Raise ``TypeError`` for an object that is no scheduler."""
        found = [_unwrapped(scheduler) for scheduler in given]
        self.all = found
        self._plateaus = [each for each in found if isinstance(each, ReduceLROnPlateau)]
        self._counting = [each for each in found if position_of(each) is not None]
        self.has_foreign = len(self._plateaus) + len(self._counting) < len(found)
        """Whether one cannot be advanced, so that only the script can set its rate."""
        self._cycles = [
            each for each in enumerate(self._counting) if isinstance(each[1], OneCycleLR)
        ]
        self._positions = [
            partial(getattr, each, "last_epoch")
            if isinstance(each, LRScheduler)
            else partial(position_of, each)
            for each in self._counting
        ]
        self._steered = {id(innermost(scheduler.optimizer)) for scheduler in found}
        self._owed = [0.0] * len(self._counting)
        """The moves that each scheduler is behind the run; negative if it is ahead."""
        self._before = self.positions()
        self._saved: _Saved | None = None
        self._is_trial = False

    def __bool__(self) -> bool:
        return bool(self._counting)

    def positions(self) -> list[int]:
        """Return how often each scheduler has been stepped."""
        return [position() for position in self._positions]

    def steers(self, optimizer: object) -> bool:
        """Whether one of the schedulers belongs to ``optimizer``."""
        return id(optimizer) in self._steered

    def allow_step(self, paces: Sequence[float] | None) -> None:
        """Take a ``OneCycleLR`` back from its end, where it raises if it is stepped again.

        ``paces`` are the schedulers' moves in a step, if they are known.
        """
        for index, cycle in self._cycles:
            room = max(math.ceil(paces[index]) if paces else 1, TRIAL_ROOM * self._is_trial, 1)
            if (excess := cycle.last_epoch + room - cycle.total_steps) > 0:
                cycle.last_epoch -= excess
                self._before[index] -= excess

    def watch(self, *, is_trial: bool = False) -> None:
        """Begin to watch the script. In a trial, ``take_moves`` undoes what it does."""
        self._before = self.positions()
        self._is_trial = is_trial
        self._saved = self._save() if is_trial or min(self._owed, default=0) <= -1 else None

    def moves(self) -> tuple[int, ...]:
        """Return how far the script has moved each scheduler since ``watch``."""
        return tuple(map(operator.sub, self.positions(), self._before))

    def take_moves(self) -> tuple[int, ...]:
        """Like ``moves``. Undoes them after a trial, or if a scheduler waits for the run."""
        moves = self.moves()
        saved = self._saved
        self._saved = None
        if saved is None:
            return moves
        if self._is_trial:
            self._restore(saved)
        elif any(move and owed <= -1 for move, owed in zip(moves, self._owed, strict=True)):
            self._restore(saved)
            self.advance(moves)
        return moves

    def advance(self, moves: Sequence[float]) -> None:
        """Move each scheduler on. A negative number holds it back in the script's next moves."""
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*optimizer.step", UserWarning)
            for index, scheduler in enumerate(self._counting):
                self._owed[index] += moves[index]
                if (whole := int(self._owed[index])) > 0:
                    self._owed[index] -= whole
                    target = position_of(scheduler) + whole
                    if isinstance(scheduler, OneCycleLR):
                        target = min(target, scheduler.total_steps)
                    move_to(scheduler, target, scheduler.step)

    def ignore_next_metric(self) -> None:
        """Keep an epoch without training from counting as a plateau."""
        for scheduler in self._plateaus:
            scheduler.cooldown_counter = max(scheduler.cooldown_counter, 1)

    def clear(self) -> None:
        """Drop the schedulers, and with them their optimizers."""
        for held in (self.all, self._plateaus, self._counting, self._cycles, self._positions):
            held.clear()
        self._owed.clear()
        self.watch()

    def _save(self) -> _Saved:
        groups = [group for each in self._counting for group in each.optimizer.param_groups]
        return _Saved(
            states=[copy.copy(scheduler.state_dict()) for scheduler in self._counting],
            groups=[(group, _settings_of(group)) for group in groups],
        )

    def _restore(self, saved: _Saved) -> None:
        for scheduler, state in zip(self._counting, saved.states, strict=True):
            scheduler.load_state_dict(state)
        for group, settings in saved.groups:
            for name, value in settings.items():
                if isinstance(value, Tensor):  # a compiled optimizer holds on to this tensor
                    group[name].copy_(value)
                else:
                    group[name] = value


def _settings_of(group: dict[str, Any]) -> dict[str, Any]:
    """Copy the values that PyTorch's schedulers change."""
    return {name: copy.deepcopy(group[name]) for name in group.keys() & {"lr", "betas", "momentum"}}


def _unwrapped(given: Any) -> Any:
    scheduler = given
    if position_of(given) is None:
        scheduler = getattr(given, "scheduler", given)  # Accelerate wraps it
    is_known = position_of(scheduler) is not None or isinstance(scheduler, ReduceLROnPlateau)
    if not (is_known or _needs_epoch(scheduler)):
        raise TypeError(
            "scheduler must be a torch LRScheduler that counts its steps, not a "
            f"{type(given).__name__}. If it chains other schedulers, pass a list of those. "
            "Leave out a schedule that the script computes from its epoch or its step number"
        )
    return scheduler


def _needs_epoch(scheduler: Any) -> bool:
    """Whether ``step`` requires an argument. One that counts its calls could not skip an epoch."""
    if not isinstance(scheduler, _Stepped):
        return False
    parameters = inspect.signature(scheduler.step).parameters.values()
    named = (each for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD)
    return any(each.default is each.empty for each in named)
