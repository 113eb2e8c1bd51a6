"""Makes Lightning's ``WeightAveraging`` callbacks follow the run's steps, not the node's.

An average over a node's last 1,000 steps would span 4,000 steps of a run of four nodes, and lag
behind the training. So the average is also updated for the steps that the other nodes have made.
"""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from gradientmail.events.reporting import logger
from gradientmail.integrations.lightning_trainer import internals
from gradientmail.session.job.progress import JobProgress

MOST_UPDATES = 64
"""One step makes at most this many updates, so that a late node does not replay the whole run."""


class RunAverage:
    """Updates a Lightning ``WeightAveraging`` callback for the steps that other nodes have made."""

    def __init__(self, averaging: Any, base: Any, position: JobProgress) -> None:
        """``base`` is the class ``WeightAveraging``."""
        self._averaging = averaging
        self._base = base
        self._position = position
        self._lead = 0
        """The steps by which the run was ahead of this node at the last update."""

    def follow(self, trainer: Any) -> None:
        """Update the average with the present weights, up to the run's step."""
        optimizers = max(len(trainer.optimizers), 1)  # ``global_step`` counts each one's steps
        step = int(self._position.step)
        lead = step - trainer.global_step // optimizers
        if lead <= self._lead:
            return
        if not self._lead and trainer.is_global_zero:
            logger.info(
                "%s follows the run's steps. To count only this node's, override its "
                "on_train_batch_end",
                type(self._averaging).__name__,
            )
        updates = min(lead - self._lead, MOST_UPDATES)
        self._lead = lead
        # The hook remembers its last step, and would ignore the trainer's own steps up to that.
        own_state = self._base.state_dict(self._averaging)
        for number in range(step - updates + 1, step + 1):
            at_step = SimpleNamespace(global_step=number * optimizers)
            self._averaging.on_train_batch_end(at_step, trainer.lightning_module, None, None, 0)
        self._base.load_state_dict(self._averaging, own_state)


def run_averages(trainer: Any, position: JobProgress) -> Iterator[RunAverage]:
    """Yield a ``RunAverage`` for each averaging callback that has Lightning's own hook."""
    for base in internals.callback_classes("WeightAveraging"):
        for callback in trainer.callbacks:
            if type(callback).on_train_batch_end is base.on_train_batch_end:
                yield RunAverage(callback, base, position)
