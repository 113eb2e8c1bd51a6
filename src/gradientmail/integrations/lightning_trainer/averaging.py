"""Makes Lightning's ``WeightAveraging`` callbacks follow the run's steps, not the node's.

An average over a node's last 1,000 steps would span 4,000 steps of a run of four nodes, and lag
behind the training. So the average is also updated for the steps that the other nodes have made.
"""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from gradientmail.events.reporting import logger
from gradientmail.integrations.lightning_trainer import internals
from gradientmail.loops.position import RunPosition

MOST_UPDATES = 64
"""One step makes at most this many updates, so that a late node does not replay the whole run."""


class RunAverage:
    """Calls the hook of one ``WeightAveraging`` for each step of the run.

    The hook updates the average once for each new ``global_step``. It therefore ignores the
    trainer's own call while the run is ahead of the node.
    """

    def __init__(self, averaging: Any, position: RunPosition) -> None:
        self._averaging = averaging
        self._position = position
        self._reached = 0
        self._has_logged = False

    def follow(self, trainer: Any) -> None:
        """Update the average with the present weights, up to the run's step."""
        optimizers = max(len(trainer.optimizers), 1)  # ``global_step`` counts each one's steps
        own_step = trainer.global_step // optimizers
        step = int(self._position.step)
        first = max(self._reached, own_step - 1, step - MOST_UPDATES) + 1
        self._reached = step
        if step <= own_step:
            return
        if not self._has_logged and trainer.is_global_zero:
            self._has_logged = True
            logger.info(
                "%s follows the run's steps. To count only this node's, override its "
                "on_train_batch_end",
                type(self._averaging).__name__,
            )
        for number in range(first, step + 1):
            at_step = SimpleNamespace(global_step=number * optimizers)
            self._averaging.on_train_batch_end(at_step, trainer.lightning_module, None, None, 0)


def run_averages(trainer: Any, position: RunPosition) -> Iterator[RunAverage]:
    """Yield a ``RunAverage`` for each averaging callback that has Lightning's own hook."""
    for base in internals.callback_classes("WeightAveraging"):
        for callback in trainer.callbacks:
            if type(callback).on_train_batch_end is base.on_train_batch_end:
                yield RunAverage(callback, position)
