"""Makes the epochs of Keras's ``fit`` those of the run, for data from ``callback.shard``.

A callback can neither skip an epoch of ``fit`` nor add one, and it cannot reach the other
callbacks. So a wrapper around ``fit`` prepares the arguments: Keras gets spare epochs, and
``KerasEpochs`` goes first among the callbacks. It ends an epoch when the nodes together have read
the data once, and tells all callbacks the run's epoch in place of the loop's own count.
"""

import inspect
import math
from contextlib import ExitStack
from functools import cache, wraps
from typing import Any, Protocol, runtime_checkable

import keras
from keras.src.trainers.data_adapters.py_dataset_adapter import PyDatasetAdapter

from gradientmail.integrations.common.wrapping import Method, mute, wrap
from gradientmail.integrations.keras_data import EpochBatches, ShardedData
from gradientmail.utils.tracebacks import PlainRefusals

SPARE_EPOCHS = 100
"""``fit`` repeats its last epoch at most this often, to make up for steps that were lost."""


class _EndOfEpoch:
    """A true value of ``stop_training``. A callback that ends the training replaces it."""

    def __or__(self, other: object) -> object:
        return other or self


END_OF_EPOCH = _EndOfEpoch()


@runtime_checkable
class Node(Protocol):
    """What ``KerasEpochs`` needs of ``GradientMailCallback``."""

    run_epochs: "KerasEpochs | None"

    def join_at(self, epoch: int) -> None:
        """Join the run if that is possible yet. ``fit`` would go on with ``epoch``."""
        ...

    def before_fit(self, model: Any, callbacks: list[Any], undo: ExitStack) -> None:
        """Check the ``callbacks`` of ``fit``, and control its files until ``undo`` closes."""
        ...

    def run_batches(self) -> tuple[float, float]:
        """Return the batches that all nodes have trained on, and their number at the run's end."""
        ...


class KerasEpochs(keras.callbacks.Callback):
    """Keeps the epochs of one ``fit`` call in sync with the run. It must be the first callback."""

    def __init__(self, node: Node, arguments: dict[str, Any], undo: ExitStack) -> None:
        """Change the ``arguments`` of ``fit``, and its callbacks until ``undo`` closes."""
        super().__init__()
        self._node = node
        self._epochs: int = arguments["epochs"]
        self._validation_freq = arguments["validation_freq"]
        self._validated: list[int] = []
        """The loop's own number of the current epoch, from 1, if a validation follows it."""
        self._epoch: int | None = None
        """The run's epoch that this node is in."""
        self.is_cut = False
        """Whether the current epoch has ended before this node's last batch of it."""
        self.data: ShardedData = arguments["x"]
        self._batches = EpochBatches(self.data, arguments["steps_per_epoch"])
        # Keras ends an epoch of the data only after its last batch, so this class needs to.
        self._adapter = PyDatasetAdapter(self._batches, arguments["class_weight"])

        callbacks = keras.tree.flatten(arguments["callbacks"])
        defaults = [keras.callbacks.History()]  # Keras would add them, with the loop's own epochs
        if arguments["verbose"] != 0:
            defaults.append(keras.callbacks.ProgbarLogger())
        for default in defaults:
            default.async_safe = True  # Keras's own do not make ``fit`` wait for each loss either
            if not any(isinstance(callback, type(default)) for callback in callbacks):
                callbacks.append(default)
        self._begin_hooks = [(callback, callback.on_epoch_begin) for callback in callbacks]
        for callback in callbacks:
            mute(callback, "on_epoch_begin", undo)
            wrap(callback, "on_epoch_end", self._end_with_runs_number, undo)
        arguments.update(
            x=self._adapter,
            class_weight=None,
            steps_per_epoch=None,
            epochs=self._epochs + SPARE_EPOCHS,
            validation_freq=self._validated,
            callbacks=[self, *callbacks],
        )

    def set_params(self, params: dict[str, Any]) -> None:
        """Hide the spare epochs. All callbacks get the same dict."""
        params["epochs"] = self._epochs
        super().set_params(params)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Begin the run's epoch in all callbacks.

        They also begin each epoch that this node has missed, since a schedule may lower the rate
        step by step. They do not end those, which would use up early stopping's patience.
        """
        last = self._epochs - 1
        first = min(epoch if self._epoch is None else self._epoch + 1, last)
        self._node.join_at(first)
        current = first
        while current < last and self._ends_by(current, batches=0):
            current += 1
        self._epoch = current
        self.is_cut = False
        is_due = any(map(self._is_validated, range(first, current + 1)))
        self._validated[:] = [epoch + 1] if is_due else []
        for number in range(first, current + 1):
            for callback, begin in self._begin_hooks:
                if number == current or not isinstance(callback, keras.callbacks.ProgbarLogger):
                    begin(number, logs)

    def _is_validated(self, epoch: int) -> bool:
        every = self._validation_freq
        return (epoch + 1) % every == 0 if isinstance(every, int) else epoch + 1 in every

    def _ends_by(self, epoch: int, batches: int) -> bool:
        """Whether ``epoch`` is over after this many more batches. The run's last one never is."""
        done, total = self._node.run_batches()
        end = (epoch + 1) * (self.params["steps"] or math.inf)
        return end <= done + batches and end < total and epoch + 1 < self._epochs

    def end_if_complete(self, batches: int) -> None:
        """End the epoch with the next ``batches`` if they complete the run's pass over the data."""
        if self._ends_by(self._epoch or 0, batches) and not self.model.stop_training:
            self.is_cut = True
            self.model.stop_training = END_OF_EPOCH

    def on_test_begin(self, logs: Any = None) -> None:
        """Let the training go on after an epoch that was cut short."""
        if self.model.stop_training is END_OF_EPOCH:
            self.model.stop_training = False

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Like ``on_test_begin``, and end the data's epoch."""
        self.on_test_begin()
        if self._batches.is_in_epoch:
            self._adapter.on_epoch_end()

    def _end_with_runs_number(self, method: Method, epoch: int, logs: Any = None) -> None:
        method(self._epoch, logs)


@cache
def follow_runs() -> None:
    """Wrap ``Model.fit``. A call without our callback is not affected."""
    method = keras.Model.fit
    signature = inspect.signature(method)

    @PlainRefusals()
    @wraps(method)
    def fit(*args: Any, **kwargs: Any) -> Any:
        call = signature.bind(*args, **kwargs)
        call.apply_defaults()
        arguments = call.arguments
        callbacks = keras.tree.flatten(arguments["callbacks"])
        node = next((callback for callback in callbacks if isinstance(callback, Node)), None)
        has_epochs = arguments["initial_epoch"] < arguments["epochs"]
        if node is None:
            return method(*args, **kwargs)
        with ExitStack() as undo:
            node.before_fit(args[0], callbacks, undo)
            if not (isinstance(arguments["x"], ShardedData) and has_epochs):
                return method(*args, **kwargs)
            undo.callback(setattr, node, "run_epochs", None)
            node.run_epochs = KerasEpochs(node, arguments, undo)
            return method(*call.args, **call.kwargs)

    keras.Model.fit = fit
