"""Measures a store's latency."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from gradientmail.commands.checks import Examination


@dataclass(frozen=True, slots=True)
class Latency:
    """The latency of one operation on small objects, in milliseconds."""

    operation: str
    median: float
    p95: float


def quantile(values: Sequence[float], part: float) -> float:
    """The value at the fraction ``part`` of the sorted ``values``, without interpolation."""
    ordered = sorted(values)
    return ordered[min(int(part * len(ordered)), len(ordered) - 1)]


async def latencies(store: Examination, samples: int) -> tuple[Latency, ...]:
    """Time each operation ``samples`` times, one call at a time."""
    clock = asyncio.get_running_loop().time
    spans: dict[str, list[float]] = {name: [] for name in ("put", "get", "list", "delete")}
    for number in range(samples):
        name = f"latency/{number:04d}"
        for operation, call in (
            ("put", lambda name=name: store.put(name, b"{}" * 100)),
            ("get", lambda name=name: store.get(name)),
            ("list", lambda: store.list("latency/")),
            ("delete", lambda name=name: store.delete([name])),
        ):
            began = clock()
            await call()
            spans[operation].append((clock() - began) * 1e3)
    return tuple(
        Latency(operation, quantile(values, 0.5), quantile(values, 0.95))
        for operation, values in spans.items()
    )
