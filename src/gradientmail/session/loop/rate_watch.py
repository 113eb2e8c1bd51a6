"""Detects a learning-rate schedule that the session was not given, and so cannot advance.

Such a rate is right on one node. On several, it follows only the node's own share of the steps,
unless the script computes it from the run's step. A script states that with ``manual_lr=True``.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from torch.optim.lr_scheduler import SequentialLR
from torch.optim.swa_utils import SWALR

from gradientmail.backend.torch.cuda import Reading, is_capturing
from gradientmail.events import LoopCaution
from gradientmail.session.loop import cautions
from gradientmail.session.loop.optimizer_settings import read_rate
from gradientmail.session.loop.script_schedulers import Schedulers


class RateWatch:
    """Warns if the learning rate follows a scheduler or a step counter unknown to the session.

    It compares the rate of each optimizer's first parameter group from one step to the next. A
    rate on a GPU is compared once it has arrived, so that no step waits for it.
    """

    def __init__(self, schedulers: Schedulers, warn: Callable[[LoopCaution, bool], None]) -> None:
        """``warn`` also gets whether the rate has changed within an epoch."""
        self._schedulers = schedulers
        self._warn = warn
        self._last: dict[int, tuple[object, list[int]]] = {}
        """By the optimizer's ``id``, its rate and the schedulers' positions at its last step."""
        self._stepped_in_pass = set[int]()
        self._changed_by_hand = set[int]()
        """The optimizers whose rate the script has set before their last step."""
        self._waiting = deque[tuple[float | Reading, Callable[[float], None]]]()

    def begin_pass(self) -> None:
        """Note that a new epoch begins."""
        self._stepped_in_pass.clear()

    def before_step(self, optimizer: Any, *, is_idle: bool) -> None:
        """Warn if the script has changed the rate since the last step in a way of its own."""
        key = id(optimizer)
        if _has_unknown_swa(optimizer, self._schedulers.all):  # its turn may be hours away
            self._warn(cautions.UNKNOWN_SWA, True)
        is_within_pass = key in self._stepped_in_pass
        self._stepped_in_pass.add(key)
        positions = self._schedulers.positions()
        self._with_rate(
            optimizer, partial(self._compare, optimizer, positions, is_within_pass, is_idle)
        )

    def _compare(
        self, optimizer: Any, positions: list[int], is_within_pass: bool, is_idle: bool, rate: float
    ) -> None:
        key = id(optimizer)
        last_rate, last_positions = self._last.get(key, (rate, positions))
        self._last[key] = rate, positions
        was_changed = key in self._changed_by_hand
        self._changed_by_hand.discard(key)
        if rate == last_rate or is_idle:
            return
        if key not in self._schedulers.steered and _has_scheduler(optimizer):
            self._warn(cautions.UNKNOWN_SCHEDULER, is_within_pass)
        elif is_within_pass and positions == last_positions:
            self._changed_by_hand.add(key)
            if was_changed:  # once may be a plateau
                self._warn(cautions.OWN_COUNTER, is_within_pass)

    def after_step(self, optimizer: Any) -> None:
        """Note the rate again, since the optimizer may adapt it, or update twice in a step."""
        self._with_rate(optimizer, partial(self._note, id(optimizer), self._schedulers.positions()))

    def _note(self, key: int, positions: list[int], rate: float) -> None:
        if key in self._last:
            self._last[key] = rate, positions

    def _with_rate(self, optimizer: Any, use: Callable[[float], None]) -> None:
        """Call ``use`` with the present rate, after the calls that have been asked for before."""
        if is_capturing():  # nothing can be read, and the step does not run
            return
        self._waiting.append((read_rate(optimizer), use))
        while self._waiting:
            rate, use = self._waiting[0]
            if isinstance(rate, Reading) and not rate.is_ready():
                break
            self._waiting.popleft()
            use(float(rate))


def _has_unknown_swa(optimizer: Any, schedulers: list[Any]) -> bool:
    """Whether a ``SWALR`` has added its ``swa_lr``, and none of the ``schedulers`` can be it."""
    if not any("swa_lr" in group for group in optimizer.param_groups[:1]):
        return False
    return not any(isinstance(each, SWALR | SequentialLR) for each in schedulers)


def _has_scheduler(optimizer: Any) -> bool:
    """Whether an ``LRScheduler`` was made for it: that adds ``initial_lr``, and wraps ``step``."""
    return "initial_lr" in optimizer.param_groups[0] and "step" in vars(optimizer)
