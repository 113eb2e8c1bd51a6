"""Compares a device's results with the host's, on one small tensor.

Every node rebuilds the global weights from quantized updates, and checks them against a digest. So
a device that rounds differently in a single bit must not take part in that.
"""

from collections.abc import Callable
from enum import IntEnum
from functools import partial

import numpy as np

from gradientmail.arithmetic.chunks import Chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.formats import f8_scale
from gradientmail.arithmetic.formulas import weighted_sums
from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.arithmetic.numpy.host import HOST_DEVICE
from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.schema import BITS, BLOCK

SIDE = 64
"""The tensor is a square matrix of this many rows."""
SIZE = SIDE**2
TOLERANCE = 1e-5
"""Sums may differ by this share of their norm, since devices add in different orders."""

type Results = tuple[list[Stored], list[Values]]
"""The tensors that must have the host's bytes, and the sums that must be near the host's."""
type Run = Callable[[Callable[[Device], Results]], Results]


class Agreement(IntEnum):
    """How far a device's results are those of the host."""

    NONE = 0
    WITHOUT_SUBNORMALS = 1
    FULL = 2


def agreement_of(run: Run) -> Agreement:
    """Compare the device on which ``run`` calls its argument."""
    values = np.random.default_rng(0).standard_normal(SIZE, np.float32)
    values[: SIZE // 2] = np.round(8 * values[: SIZE // 2]) / 8  # ties between two codes, and zeros
    if not _agrees(run, values):
        return Agreement.NONE
    has_subnormals = _agrees(run, np.ldexp(values, -128))
    return Agreement.FULL if has_subnormals else Agreement.WITHOUT_SUBNORMALS


def _agrees(run: Run, values: Values) -> bool:
    work = partial(_results, values)
    tensors, sums = run(work)
    host_tensors, host_sums = HOST_DEVICE.run(work, SIZE)
    return tensors == host_tensors and all(
        np.linalg.norm(found - expected) <= TOLERANCE * np.linalg.norm(expected)
        for found, expected in zip(sums, host_sums, strict=True)
    )


def _results(values: Values, device: Device) -> Results:
    """Take ``values`` through every format, a weighted sum, row sums and a matrix product."""
    xp = device.xp
    chunk = Chunk(device, 0, SIZE)
    x = chunk.read(Stored("F32", SIZE, values.data.cast("B")))
    scale = np.float32(f8_scale(float(abs(values).max())))
    tensors = [
        _zeros("F16"),
        _zeros("BF16"),
        _zeros("F8_E4M3", memoryview(scale.tobytes())),
        _zeros("F4", memoryview(bytearray(SIZE // BLOCK))),
    ]
    for tensor in tensors:
        chunk.write(tensor, x)
    [total] = weighted_sums(map(chunk.read, tensors), [(0.3, -0.7, 0.9, 1.1)])
    tensors.append(_zeros("F32"))
    chunk.write(tensors[-1], total)
    matrix = total.reshape(SIDE, SIDE)
    precise = xp.astype(matrix, xp.matmul_dtype)
    sums = [xp.vecdot(matrix, matrix), xp.astype(precise @ precise, xp.float32)]
    found = list(map(device.to_numpy, sums))
    chunk.store()
    return tensors, found


def _zeros(dtype: str, scale: memoryview | None = None) -> Stored:
    return Stored(dtype, SIZE, memoryview(bytearray(SIZE * BITS[dtype] // 8)), scale)
