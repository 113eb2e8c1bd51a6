"""Makes the host's work on a small model take as long as that on a large one."""

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch

import numpy as np

from gradientmail.backend import NumpyBackend
from gradientmail.core.exchange.sealing import PayloadBuffer
from gradientmail.features.merging import rules
from gradientmail.features.merging.spectral import flatten

ARITHMETIC = {
    "is_finite": 0.4,
    "sum_of_squares": 0.55,
    "dot": 0.7,
    "add": 0.8,
    "subtract": 0.8,
    "subtract_squares": 1.35,
    "accumulate": 0.9,
    "encode": 6.0,
    "decode": 0.75,
    "decoded_squares": 2 * 0.4,  # its array has a byte for two elements
    "combine": 1.4,
    "nesterov": 1.0,
    "encode_difference": 1.6,
    "add_decoded": 0.9,
}
"""Nanoseconds an element on one thread: those of ``costs/arithmetic.py`` on a 2.0 GHz Xeon, divided
by 2.3. By that factor, the same operations of version 0.3.0 were quicker on an EPYC. Fused kernels
have NumPy's figure, times their share of its time. Quantized formats are charged as F4."""
SUMMED = 0.65
"""Nanoseconds an element for each F4 delta in a merge's sums, measured like ``ARITHMETIC``."""
SPREAD = 3.6
"""A node has 8 cores, and so 4 threads, which are taken to compute this many times as quickly as
one. Only two threads were measured: 1.9 to 2.1 times."""
COPIES = {"capture": 0.7, "apply": 0.7, "carry_over": 1.3}
"""Nanoseconds an element for what ``step`` does on an EPYC, with the model on the host."""
SPECTRAL = 8.2
"""Nanoseconds an element for flattening a spectrum, measured like ``ARITHMETIC``."""
HASH = 0.7
"""Nanoseconds a byte for hashing a payload."""
_job_nanoseconds: list[float] = []
"""The nanoseconds of the job that is being computed, before scaling."""


def ignore(_: object) -> None:
    """A callback that does nothing."""


def timed_spectra() -> AbstractContextManager[object]:
    """Until the exit, flattening a spectrum takes time too. It is no method of a backend."""
    return patch.object(rules, "flatten", _flatten)


def _flatten(buffer: memoryview, shape: tuple[int, ...], bound: float) -> None:
    _job_nanoseconds.append(math.prod(shape) * SPECTRAL)
    flatten(buffer, shape, bound)


def _elements(value: object) -> int:
    if isinstance(value, Mapping):
        return sum(map(_elements, value.values()))
    return value.size if isinstance(value, np.ndarray) else 0


class SlowHost(NumpyBackend):
    """A backend whose work takes virtual time, on the threads for tensors and two for hashes."""

    def __init__(
        self, scale: float, in_step: Callable[[float], object] = ignore, slowdown: float = 1.0
    ) -> None:
        """``in_step`` gets the seconds of each copy to or from the model."""
        self._nanosecond = scale * 1e-9
        self._speed = SPREAD / slowdown
        self._in_step = in_step
        self._tensor_threads = asyncio.Lock()
        self._hash_threads = asyncio.Semaphore(2)
        self._meter(self, ARITHMETIC, _job_nanoseconds.append)

    def _meter(self, owner: object, costs: dict[str, float], charge: Callable[..., Any]) -> None:
        def metered(method: Callable[..., Any], cost: float) -> Callable[..., Any]:
            def call(*args: Any, **kwargs: Any) -> Any:
                charge(max(map(_elements, args)) * cost)
                return method(*args, **kwargs)

            return call

        for name, cost in costs.items():
            setattr(owner, name, metered(getattr(owner, name), cost))

    def sum_decoded(self, terms: Any, dtype: str, sums: Any, blank: Any) -> None:
        """Charge F4's kernel instead of the separate calls that NumPy makes here."""
        earlier = len(_job_nanoseconds)
        super().sum_decoded(terms, dtype, sums, blank)
        if dtype == "F4":
            _, out = sums[0]
            _job_nanoseconds[earlier:] = [len(terms) * out.size * SUMMED]

    def bind(self, model: object) -> Any:
        """Return the model's parameters, whose copies add to the time of a step."""
        parameters = super().bind(model)
        self._meter(parameters, COPIES, lambda ns: self._in_step(ns * self._nanosecond))
        return parameters

    async def offload(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Do work on tensors, and take as long as the large model would."""
        async with self._tensor_threads:
            result = work(*args, **kwargs)
            seconds = sum(_job_nanoseconds) * self._nanosecond / self._speed
            _job_nanoseconds.clear()
            return await asyncio.sleep(seconds, result)

    async def hashing(self, work: Callable[..., Any], /, *args: Any) -> Any:
        """Hash a payload, and take as long as the large model's would."""
        subject = next(arg for arg in args if isinstance(arg, PayloadBuffer | memoryview))
        async with self._hash_threads:
            seconds = getattr(subject, "buffer", subject).nbytes * HASH * self._nanosecond
            return await asyncio.sleep(seconds, work(*args))
