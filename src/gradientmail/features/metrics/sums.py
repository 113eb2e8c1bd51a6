"""Sums the metrics passed to ``step``, from one snapshot to the next."""

import math
from collections.abc import Callable, Mapping
from typing import Any

from gradientmail.backend.base import Array, Parameters, Sums
from gradientmail.core.exchange.records import Fields
from gradientmail.core.learner.hooks import Taken
from gradientmail.features.metrics.fields import MOST_METRICS, Metrics


class MetricSums:
    """Sums a node's metrics, and gives each snapshot their means. Used on the training thread."""

    def __init__(self, parameters: Parameters) -> None:
        self._parameters = parameters
        self._sums: dict[str, tuple[Any, int]] = {}
        self._copied: Sums = {}
        """The sums of the last ``copy``. Those of several ranks appear once it is ready."""
        self._sent: Sums = {}
        self._finish: list[Callable[[], None]] = []

    def note(self, metrics: Mapping[str, object]) -> None:
        """Add the next step's metrics. The next snapshot reports their means."""
        add_metrics(self._parameters, self._sums, metrics)

    def copy(self, arrays: Mapping[str, Array]) -> Callable[[], None]:
        """Copy a fragment together with the sums, so that neither makes the step wait for a GPU."""
        wait_for_copy, self._copied = self._parameters.snapshot(arrays, self._sums)
        finish = self._finish = list[Callable[[], None]]()

        def ready() -> None:
            wait_for_copy()
            for work in finish:
                work()

        return ready

    def note_snapshot(self, taken: Taken) -> Fields:
        """Begin new sums. The returned fields get the metrics once the copy is ready."""
        if (
            taken.is_flushing or not taken.repeats_step
        ):  # else each round of a step reports its loss
            self._sent = self._copied
        fields: dict[str, Metrics] = {}
        sums = self._sent
        self._finish.append(lambda: fields.update(metrics=_means(sums)))
        self._sums = {}
        return fields


def _means(sums: Sums) -> Metrics:
    means = ((name, float(total) / count) for name, (total, count) in sums.items())
    return tuple((name, mean if math.isfinite(mean) else None) for name, mean in means)


def add_metrics(
    parameters: Parameters, sums: dict[str, tuple[Any, int]], metrics: Mapping[str, object]
) -> None:
    """Add one step's ``metrics`` to ``sums``: all of them, or none if one is refused."""
    if len(sums) + len(metrics) > MOST_METRICS:
        check_count(len(sums.keys() | metrics.keys()))
    added: dict[str, tuple[Any, int]] = {}
    for name, value in metrics.items():
        total, count = sums.get(name, (None, 0))
        try:
            added[name] = parameters.add_number(total, value), count + 1
        except (TypeError, ValueError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"the metric {name!r} must be one number: {error}") from None
    sums.update(added)


def check_count(names: int) -> None:
    """Raise ``ValueError`` if a snapshot cannot hold this many metrics."""
    if names > MOST_METRICS:
        raise ValueError(
            f"{names} different metric names were passed since the last snapshot, and the limit "
            f"is {MOST_METRICS}; use the same names in every step and on every rank"
        )
