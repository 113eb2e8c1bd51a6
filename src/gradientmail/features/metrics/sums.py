"""Sums the metrics passed to ``step``, from one snapshot to the next."""

from collections.abc import Mapping
from typing import Any

from gradientmail.backend.base import Parameters
from gradientmail.core.exchange.records import MOST_METRICS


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
