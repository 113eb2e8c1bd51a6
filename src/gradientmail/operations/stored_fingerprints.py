"""Compares a tensor in a safetensors file with the fingerprints in a run's manifest."""

import math
import struct
from collections.abc import Mapping

from gradientmail.backend.fingerprints import SKETCH, differing, fingerprints, sampled
from gradientmail.operations.safetensors_file import Stored

DTYPES = {"F32": "float32", "F16": "float16", "BF16": "bfloat16"}
"""The dtypes that are compared, with their names in fingerprints."""


def differs(name: str, tensor: Stored, data: bytes, known: Mapping[str, str]) -> bool:
    """Whether ``data`` differs from the float tensor ``name`` in ``known``; False if unknown."""
    if tensor.dtype not in DTYPES or name + SKETCH not in known:
        return False
    values = [_bfloat16(data, at, tensor.dtype) for at in sampled(math.prod(tensor.shape))]
    return bool(differing(fingerprints(name, tensor.shape, values, DTYPES[tensor.dtype]), known))


def _bfloat16(data: bytes, index: int, dtype: str) -> int:
    """The signed bit pattern of an element, after rounding it to the nearest even bfloat16."""
    if dtype == "BF16":
        return struct.unpack_from("<h", data, 2 * index)[0]
    if dtype == "F16":
        data, index = struct.pack("<f", *struct.unpack_from("<e", data, 2 * index)), 0
    (bits,) = struct.unpack_from("<i", data, 4 * index)
    return (bits + 0x7FFF + (bits >> 16 & 1)) >> 16
