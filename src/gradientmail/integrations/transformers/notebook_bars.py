"""Lets the progress bar of a ``Trainer`` in a notebook follow the run."""

from contextlib import ExitStack
from functools import partial
from typing import Any

from gradientmail.integrations.common.wrapping import Method, wrap


class NotebookBars:
    """Moves the bars of one ``train`` call, which would count only this node's steps."""

    def __init__(self, trainer: Any) -> None:
        self._handler = trainer.callback_handler
        self._bars: list[Any] = []
        self._progress = 0.0

    def follow(self, progress: float) -> None:
        """Show this share of the run from each bar's next update on, and never less than before."""
        self._progress = max(progress, self._progress)
        for callback in self._handler.callbacks:
            # Importing the callback's class would need IPython.
            bar = getattr(callback, "training_tracker", None)
            if bar is not None and bar not in self._bars:
                self._bars.append(bar)
                # The bar ends with the training, and its last update may follow our ``undo``.
                wrap(bar, "update", partial(self._update, bar.total), ExitStack())

    def _update(self, total: int, method: Method, value: int, *args: Any, **kwargs: Any) -> None:
        method(max(value, int(self._progress * total)), *args, **kwargs)
