"""Shares the decisions of ``ReduceLROnPlateau`` with a node that joins late."""

import math
from typing import Any

from gradientmail.events.reporting import logger
from gradientmail.session.loop.optimizer_settings import rate_of, read_rate


class Plateaus:
    """The script's ``ReduceLROnPlateau`` schedulers, whose decisions no other node can repeat.

    A late node takes the result instead: the rate of the first one's first parameter group.
    """

    def __init__(self, schedulers: list[Any]) -> None:
        self._schedulers = schedulers
        self._highest = self._rate()
        self._run_rate = 0.0
        """The run's rate, until this node has caught up with it."""

    def _rate(self) -> float:
        return rate_of(self._schedulers[0].optimizer) if self._schedulers else 0.0

    def lowered_rate(self) -> float:
        """Return the rate if it is below its peak, and otherwise 0."""
        rate = self._rate()
        self._highest = max(self._highest, rate)
        return rate if rate < self._highest else 0.0

    def adopt(self, rate: float) -> None:
        """Note another node's ``lowered_rate``."""
        if rate > 0:
            self._run_rate = rate
            self._highest = math.inf

    def catch_up(self) -> None:
        """Lower the rates to the run's, once the other schedulers are placed."""
        if not self._run_rate:
            return
        own = float(read_rate(self._schedulers[0].optimizer)) if self._schedulers else 0.0
        factor = self._run_rate / own if own > self._run_rate else 1.0
        self._run_rate = 0.0
        for scheduler in self._schedulers[:1] if factor < 1 else ():
            for group, least in zip(
                scheduler.optimizer.param_groups, scheduler.min_lrs, strict=False
            ):
                group["lr"] *= min(max(factor, least / (float(group["lr"]) or 1)), 1)
            logger.info("ReduceLROnPlateau has lowered the run's learning rate to %g", self._rate())

    def ignore_next_metric(self) -> None:
        """Keep an epoch without training from counting as a plateau."""
        for scheduler in self._schedulers:
            scheduler.cooldown_counter = max(scheduler.cooldown_counter, 1)
