"""Makes the host's work on a small model take as long as that on a large one."""

import asyncio
import math
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest.mock import patch

import numpy as np

from gradientmail.algorithm import merge_rules
from gradientmail.algorithm.merging.spectral import flatten
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.numpy.host import Host
from gradientmail.arithmetic.stored import Stored
from gradientmail.backend import NumpyBackend
from gradientmail.core.exchange.sealing import PayloadBuffer
from gradientmail.core.syncer import memory, run_creation, waits
from gradientmail.features.first_upload import shared_upload

ARITHMETIC = {"read": 0.45, "write": 0.15, "decode_f4": 0.45, "encode_f4": 0.65}
"""Nanoseconds an element on one thread of an EPYC, with fused kernels, for reading and writing a
plain tensor and for the codecs. They include the formulas in between, and are fitted to the
operations of ``costs/arithmetic.py``."""
SPREAD = 3.6
"""A node has 8 cores, and so 4 threads, which are taken to compute this many times as quickly as
one. Only two threads were measured: 1.9 to 2.1 times."""
COPIES = {"capture": 0.7, "apply": 0.7, "carry_over": 1.3}
"""Nanoseconds an element for what ``step`` does on an EPYC, with the model on the host."""
SPECTRAL = 7.15
"""Nanoseconds an element for flattening a spectrum, besides its reads and writes."""
HASH = 0.7
"""Nanoseconds a byte for hashing a payload."""
_job_nanoseconds: list[float] = []
"""The nanoseconds of the job that is being computed, before scaling."""


def ignore(_: object) -> None:
    """A callback that does nothing."""


@contextmanager
def scaled_sizes(scale: float) -> Generator[None]:
    """Until the exit, nodes judge each payload as if it had ``scale`` times as many bytes."""
    with (
        patch.object(waits, "SLOWEST_UPLOAD", waits.SLOWEST_UPLOAD / scale),
        patch.object(run_creation, "SLOWEST_UPLOAD", run_creation.SLOWEST_UPLOAD / scale),
        patch.object(memory, "HELD_BYTES", memory.HELD_BYTES / scale),
        patch.object(shared_upload, "CHECKED_BYTES", shared_upload.CHECKED_BYTES / scale),
    ):
        yield


def timed_spectra() -> AbstractContextManager[object]:
    """Until the exit, flattening a spectrum takes time too."""
    return patch.object(merge_rules, "flatten", _flatten)


def _flatten(device: Device, tensor: Stored, shape: tuple[int, ...], bound: float) -> None:
    _job_nanoseconds.append(math.prod(shape) * SPECTRAL)
    flatten(device, tensor, shape, bound)


def _elements(value: object) -> int:
    if isinstance(value, Mapping):
        return sum(map(_elements, value.values()))
    return value.size if isinstance(value, np.ndarray) else 0


class _MeteredHost(Host):
    """Adds the time that a large model's elements would take to ``_job_nanoseconds``."""

    def put(self, buffer: memoryview, dtype: str) -> np.ndarray:
        array = super().put(buffer, dtype)
        _job_nanoseconds.append(ARITHMETIC["read"] * array.size * (array.itemsize > 1))
        return array

    def get(self, copies: Sequence[tuple[np.ndarray, memoryview]]) -> None:
        plain = sum(array.size for array, _ in copies if array.itemsize > 1)
        _job_nanoseconds.append(ARITHMETIC["write"] * plain)
        super().get(copies)

    def encode_f4(self, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        _job_nanoseconds.append(ARITHMETIC["encode_f4"] * values.size)
        return super().encode_f4(values)

    def decode_f4(self, data: np.ndarray, scales: np.ndarray) -> np.ndarray:
        _job_nanoseconds.append(ARITHMETIC["decode_f4"] * 2 * data.size)
        return super().decode_f4(data, scales)


class SlowHost(NumpyBackend):
    """A backend whose work takes virtual time, on the threads for tensors and two for hashes."""

    device = _MeteredHost()

    def __init__(
        self, scale: float, in_step: Callable[[float], object] = ignore, slowdown: float = 1.0
    ) -> None:
        """``in_step`` gets the seconds of each copy to or from the model."""
        self._nanosecond = scale * 1e-9
        self._speed = SPREAD / slowdown
        self._in_step = in_step
        self._tensor_threads = asyncio.Lock()
        self._hash_threads = asyncio.Semaphore(2)

    def _meter(self, owner: object, costs: dict[str, float], charge: Callable[..., Any]) -> None:
        def metered(method: Callable[..., Any], cost: float) -> Callable[..., Any]:
            def call(*args: Any, **kwargs: Any) -> Any:
                charge(max(map(_elements, args)) * cost)
                return method(*args, **kwargs)

            return call

        for name, cost in costs.items():
            setattr(owner, name, metered(getattr(owner, name), cost))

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
